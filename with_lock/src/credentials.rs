//! Chooses between the credentials in the URLs and those in the environment.

use std::env;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use redlease::Credentials;
use redlease::redis::{ConnectionInfo, IntoConnectionInfo};

use crate::exit::{Failure, USAGE};
use crate::stray;

/// A longer file is not the one that was meant.
const MAX_PASSWORD_FILE: u64 = 64 * 1024;

/// What a place says about the user and the password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Login {
    user: Option<String>,
    password: Option<String>,
}

/// As whom to log in.
pub(crate) struct Choice {
    /// The credentials to use in place of those in the URLs, if those of the environment count.
    pub(crate) credentials: Option<Credentials>,
    /// What looks wrong about the user or the password, to be said if Redis refuses them.
    pub(crate) hint: Option<String>,
}

/// Chooses between the URLs and the environment. `is_explicit` says that the URLs are arguments.
pub(crate) fn resolve(urls: &[String], is_explicit: bool) -> Result<Choice, Failure> {
    // A URL that cannot be read is reported by the locker.
    let infos = urls
        .iter()
        .filter_map(|url| url.as_str().into_connection_info().ok());
    let in_urls = in_urls(infos);
    let set = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let mut environment = Login {
        user: set("REDIS_USERNAME"),
        password: set("REDIS_PASSWORD"),
    };
    let mut place = "REDIS_PASSWORD";
    let is_file_needed =
        environment.password.is_none() && !(is_explicit && in_urls.password.is_some());
    if is_file_needed && let Some(file) = set("REDIS_PASSWORD_FILE") {
        environment.password = Some(read_password(Path::new(&file))?);
        place = "REDIS_PASSWORD_FILE";
    }
    Ok(match choose(in_urls.clone(), environment, is_explicit) {
        Some(login) => Choice {
            hint: login.hint(place),
            credentials: login.into_credentials(),
        },
        None => Choice {
            hint: in_urls.hint("the URL"),
            credentials: None,
        },
    })
}

impl Login {
    fn into_credentials(self) -> Option<Credentials> {
        let credentials = Credentials::new(self.password?);
        Some(match self.user {
            Some(name) => credentials.user(name),
            None => credentials,
        })
    }

    /// `place` is where the password comes from.
    fn hint(&self, place: &str) -> Option<String> {
        if let Some(flaw) = self.password.as_deref().and_then(stray::describe_flaw) {
            return Some(format!("the password in {place} {flaw}"));
        }
        let flaw = stray::describe_flaw(self.user.as_deref()?)?;
        Some(format!("the user name {flaw}"))
    }
}

/// The text of a file, without the line breaks that `echo` and editors put at its end.
fn read_password(path: &Path) -> Result<String, Failure> {
    // The path is not shown: it may be the password, put into the wrong variable.
    let refuse = |problem: &str| {
        let message = format!("the file named by REDIS_PASSWORD_FILE {problem}");
        Failure::new(USAGE, message)
    };
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_PASSWORD_FILE + 1).read_to_end(&mut bytes))
        .map_err(|error| refuse(&format!("cannot be read: {error}")))?;
    if bytes.len() as u64 > MAX_PASSWORD_FILE {
        return Err(refuse("is too long for a password"));
    }
    let Some(text) = decode(&bytes).filter(|text| !text.contains('\0')) else {
        return Err(refuse("is not UTF-8 text: save it as UTF-8"));
    };
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err(refuse("is empty")),
        password => Ok(password.to_owned()),
    }
}

/// Reads UTF-8, or what a byte order mark announces: Windows PowerShell writes UTF-16.
fn decode(bytes: &[u8]) -> Option<String> {
    let utf16 = |text: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = text.as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty())
    };
    match bytes {
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] | text => String::from_utf8(text.to_vec()).ok(),
    }
}

/// The first user and the first password.
fn in_urls(infos: impl Iterator<Item = ConnectionInfo>) -> Login {
    infos.fold(Login::default(), |found, info| {
        let settings = info.redis_settings();
        Login {
            user: found.user.or(settings.username().map(str::to_owned)),
            password: found.password.or(settings.password().map(str::to_owned)),
        }
    })
}

/// `None` if what the URLs say is all that counts.
fn choose(urls: Login, environment: Login, is_explicit: bool) -> Option<Login> {
    if environment.password.is_none() || is_explicit && urls.password.is_some() {
        return None;
    }
    // A user whose password does not count does not count either.
    let in_urls = urls.user.filter(|_| urls.password.is_none());
    let user = match is_explicit {
        true => in_urls.or(environment.user),
        false => environment.user.or(in_urls),
    };
    Some(Login {
        user,
        password: environment.password,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `USER:PASSWORD`, either of which may be missing.
    fn login(text: &str) -> Login {
        let (user, password) = text.split_once(':').unwrap_or((text, ""));
        let some = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Login {
            user: some(user),
            password: some(password),
        }
    }

    #[test]
    fn credentials_from_urls_and_the_environment_follow_their_precedence() {
        for (urls, environment, of_arguments, of_environment) in [
            ("", "", None, None),
            ("", ":new", Some(":new"), Some(":new")),
            ("", "app:new", Some("app:new"), Some("app:new")),
            ("", "app", None, None),
            ("locks", ":new", Some("locks:new"), Some("locks:new")),
            ("locks", "app:new", Some("locks:new"), Some("app:new")),
            (":old", "app", None, None),
            (":old", "app:new", None, Some("app:new")),
            ("locks:old", "", None, None),
            ("locks:old", ":new", None, Some(":new")),
        ] {
            for (is_explicit, expected) in [(true, of_arguments), (false, of_environment)] {
                let chosen = choose(login(urls), login(environment), is_explicit);
                let what = format!("{urls} and {environment}, {is_explicit}");
                assert_eq!(chosen, expected.map(login), "{what}");
            }
        }
    }
}
