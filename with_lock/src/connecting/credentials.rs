//! Chooses between the credentials in the URLs and those in the environment.

use std::env;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use redlease::Credentials;
use redlease::redis::{ConnectionInfo, IntoConnectionInfo};

use crate::command_line::stray_characters;
use crate::exit::{Failure, USAGE};

/// The size limit for a password file, in bytes. A larger file was almost certainly named by
/// mistake.
const MAX_PASSWORD_FILE: u64 = 64 * 1024;

/// The user name and password from one source, either the URLs or the environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Login {
    user: Option<String>,
    password: Option<String>,
}

/// The result of choosing between the credentials in the URLs and in the environment.
pub(crate) struct Choice {
    /// The credentials that override any in the URLs, or `None` to use the URLs unchanged.
    pub(crate) credentials: Option<Credentials>,
    /// A likely mistake in the user name or password, to show if Redis rejects them.
    pub(crate) hint: Option<String>,
}

/// Chooses which credentials to use. `is_explicit` is `true` if the URLs came from the command
/// line, in which case they take precedence over the environment.
pub(crate) fn resolve(urls: &[String], is_explicit: bool) -> Result<Choice, Failure> {
    // Skip invalid URLs here. They are reported when the locker is created.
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

    /// Describes any stray characters in the password or user name. `place` names the password's
    /// source, such as `REDIS_PASSWORD`.
    fn hint(&self, place: &str) -> Option<String> {
        if let Some(flaw) = self
            .password
            .as_deref()
            .and_then(stray_characters::describe_flaw)
        {
            return Some(format!("the password in {place} {flaw}"));
        }
        let flaw = stray_characters::describe_flaw(self.user.as_deref()?)?;
        Some(format!("the user name {flaw}"))
    }
}

/// Reads a password file, dropping the trailing newlines that `echo` and editors add.
fn read_password(path: &Path) -> Result<String, Failure> {
    // Keep the path out of the message, in case the user put the password itself in this variable.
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

/// Decodes UTF-8, or UTF-16 if there is a byte order mark. Windows PowerShell writes UTF-16 by
/// default.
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

/// Returns the first user name and the first password found in any of the URLs.
fn in_urls(infos: impl Iterator<Item = ConnectionInfo>) -> Login {
    infos.fold(Login::default(), |found, info| {
        let settings = info.redis_settings();
        Login {
            user: found.user.or(settings.username().map(str::to_owned)),
            password: found.password.or(settings.password().map(str::to_owned)),
        }
    })
}

/// Merges the credentials from both sources. Returns `None` if the URLs should be used unchanged.
fn choose(urls: Login, environment: Login, is_explicit: bool) -> Option<Login> {
    if environment.password.is_none() || is_explicit && urls.password.is_some() {
        return None;
    }
    // If the environment overrides the URL's password, ignore the URL's user name too, because the
    // two belong together.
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

    /// Parses `USER:PASSWORD`, where either part may be missing.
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
                let what =
                    format!("URL {urls:?}, environment {environment:?}, explicit: {is_explicit}");
                assert_eq!(chosen, expected.map(login), "{what}");
            }
        }
    }
}
