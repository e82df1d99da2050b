//! The options that select the Redis deployment, and the code that creates a locker from them.

use std::convert::Infallible;
use std::time::Duration;
use std::{env, slice};

use clap::Args;
use redlease::redis::{ErrorKind, IntoConnectionInfo, RedisError, parse_redis_url};
use redlease::{Builder, Credentials, Error, Locker};

use crate::command_line::{duration, stray_characters};
use crate::connecting::credentials;
use crate::connecting::deployment_url::{DeploymentUrl, Kind};
use crate::exit::{Failure, USAGE};

#[derive(Args, Debug)]
#[command(next_help_heading = "Redis")]
pub(crate) struct RedisOptions {
    /// The server to use: redis://HOST:PORT/DB, rediss://… for TLS, or unix://PATH. Can be
    /// repeated. A single URL can also name a whole deployment: redis+sentinel://HOST,HOST/MASTER,
    /// redis+cluster://HOST,HOST or redis+quorum://HOST,HOST,HOST
    #[arg(short, long = "url", value_name = "URL")]
    urls: Vec<String>,

    /// Treat the URLs as sentinels, and connect to the master named MASTER
    #[arg(long, value_name = "MASTER", group = "deployment", value_parser = parse_master)]
    sentinel: Option<String>,

    /// Treat the URLs as nodes of a Redis Cluster
    #[arg(long, group = "deployment")]
    cluster: bool,

    /// Treat the URLs as independent servers, and lock on a majority of them (Redlock)
    #[arg(long, group = "deployment")]
    quorum: bool,

    /// Trust the CA certificates in FILE (PEM) instead of the system's
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<std::path::PathBuf>,

    /// Present the client certificate in FILE (PEM) to the server
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<std::path::PathBuf>,

    /// The private key for --tls-cert (PEM)
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<std::path::PathBuf>,
}

/// Rejects a value that cannot be a master's name. It could be a misplaced secret such as a private
/// key, which must not end up in an error message.
fn parse_master(text: &str) -> Result<String, &'static str> {
    let is_url = text.contains("://");
    if !is_url && text.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("the name of a master cannot contain spaces or line breaks");
    }
    Ok(text.to_owned())
}

/// A locker, together with the context needed to explain its errors.
pub(crate) struct Client {
    pub(crate) locker: Locker,
    /// The locker's settings, including its credentials and certificates.
    builder: Builder,
    /// The URL of each server in a quorum. Empty for other deployments.
    quorum: Vec<String>,
    /// A likely mistake in the credentials, which is shown if Redis rejects them. We still try them
    /// first, because a valid password can contain any character.
    hint: Option<String>,
}

impl Client {
    /// Creates a separate locker for each server in a quorum. Returns an empty list for other
    /// deployments.
    pub(crate) fn quorum_members(&self) -> Result<Vec<Locker>, Error> {
        let members = self.quorum.iter();
        members
            .map(|url| self.builder.clone().connect_lazily(url))
            .collect()
    }

    pub(crate) fn explain(&self, error: Error) -> Failure {
        let hint = self.hint.as_ref().filter(|_| self.is_login_refused(&error));
        Failure::from(error).with_hint(hint)
    }

    fn is_login_refused(&self, error: &Error) -> bool {
        let Error::Refused { source, .. } = error else {
            return false;
        };
        match source.downcast_ref::<RedisError>() {
            Some(cause) => {
                cause.kind() == ErrorKind::AuthenticationFailed
                    || mentions_wrong_password(&cause.to_string())
            }
            // A quorum combines its servers' replies into one message, so there is no error code to
            // check.
            None => !self.quorum.is_empty() && mentions_wrong_password(&source.to_string()),
        }
    }
}

impl RedisOptions {
    /// Creates the locker for a subcommand.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        // It acquires nothing, but its TTL must not exceed a `restart_grace` in the URL.
        self.client_from(Locker::builder().ttl(Duration::from_millis(10)))
    }

    /// Creates a locker that connects on its first request, so that acquiring the lock can retry
    /// while Redis is restarting.
    pub(crate) fn client_from(&self, builder: Builder) -> Result<Client, Failure> {
        let urls = self.urls()?;
        let deployment = self.deployment_in(&urls)?;
        let is_argument = !self.urls.is_empty();
        let login = match (&deployment, &self.sentinel) {
            (Some(url), _) => credentials::resolve(&[url.credentials_as_url()], is_argument)?,
            // With `--sentinel`, the URLs carry the sentinels' credentials. The master's
            // credentials can only be in the MASTER value or the environment.
            (None, Some(master)) => credentials::resolve(slice::from_ref(master), true)?,
            (None, None) => credentials::resolve(&urls, is_argument)?,
        };
        let builder = self.with_certificates(with_credentials(builder, login.credentials))?;
        let quorum = match &deployment {
            Some(url) => url.quorum_members(),
            None if self.quorum => urls.clone(),
            None => Vec::new(),
        };
        match self.locker(builder.clone(), &urls) {
            Ok(locker) => Ok(Client {
                locker,
                builder,
                quorum,
                hint: login.hint,
            }),
            Err(failure) => Err(failure.with_hint(self.url_hint(&urls))),
        }
    }

    /// Creates a second locker like the one in `client`, which does not wait for a new server.
    pub(crate) fn locker_without_grace(&self, client: &Client) -> Result<Locker, Failure> {
        let builder = client.builder.clone().restart_grace(Duration::ZERO);
        self.locker(builder, &self.urls()?)
    }

    /// Returns the `restart_grace` that the URLs set.
    pub(crate) fn restart_grace(&self) -> Option<Duration> {
        duration::parse(&self.url_setting("restartgrace")?).ok()
    }

    /// Returns whether the URLs turn `allow_eviction` on.
    pub(crate) fn allows_eviction(&self) -> bool {
        let value = self.url_setting("alloweviction").unwrap_or_default();
        matches!(&*value.trim().to_lowercase(), "true" | "yes" | "on" | "1")
    }

    /// Returns the value that the URLs give to a setting. The library rejects one that is invalid, or
    /// that differs between them.
    fn url_setting(&self, letters: &str) -> Option<String> {
        let urls = self.urls().ok()?;
        let mut urls = urls.iter().chain(&self.sentinel);
        urls.find_map(|url| url_option(url, letters))
    }

    /// Returns whether the URL of every server asks for RESP2. Unlike a setting, the protocol only
    /// applies to its own URL, so the sentinels' URLs say nothing about the master.
    pub(crate) fn asks_for_resp2(&self) -> bool {
        let asks =
            |url: &String| matches!(url_option(url, "protocol").as_deref(), Some("2" | "resp2"));
        match &self.sentinel {
            Some(master) => asks(master),
            None => self.urls().is_ok_and(|urls| urls.iter().all(asks)),
        }
    }

    /// Returns the Sentinel, Cluster or quorum URL among `urls`, if there is one. Fails if there
    /// are other URLs too, or if an option contradicts it.
    fn deployment_in<'a>(&self, urls: &'a [String]) -> Result<Option<DeploymentUrl<'a>>, Failure> {
        let Some(url) = urls.iter().find_map(|url| DeploymentUrl::split(url)) else {
            return Ok(None);
        };
        let problem = if urls.len() > 1 {
            "it has to be the only URL"
        } else if self.sentinel.is_some() {
            "leave out --sentinel"
        } else if self.cluster && url.kind != Kind::Cluster {
            "leave out --cluster"
        } else if self.quorum && url.kind != Kind::Quorum {
            "leave out --quorum"
        } else {
            return Ok(Some(url));
        };
        let name = url.kind.name();
        let message = format!("a redis+{name}:// URL names the whole deployment, so {problem}");
        Err(Failure::new(USAGE, message))
    }

    /// Looks for stray characters that could explain why `urls` were rejected.
    fn url_hint(&self, urls: &[String]) -> Option<String> {
        let flaw = urls.iter().find_map(|url| describe_url_flaw(url));
        let hint = if self.urls.is_empty() {
            // Quotes may surround the whole list rather than a single URL.
            let flaw = stray_characters::describe_flaw(&urls.join(" ")).or(flaw);
            flaw.map(|flaw| format!("REDIS_URL {flaw}"))
        } else if urls.iter().any(|url| is_url_list(url)) {
            Some("repeat --url for each server, instead of separating URLs with spaces".to_owned())
        } else {
            flaw.map(|flaw| format!("the URL {flaw}"))
        };
        hint.or_else(|| {
            let flaw = describe_url_flaw(self.sentinel.as_deref()?)?;
            Some(format!("the value of --sentinel {flaw}"))
        })
    }

    fn locker(&self, builder: Builder, urls: &[String]) -> Result<Locker, Failure> {
        let locker = match (&self.sentinel, urls) {
            (_, [url]) if DeploymentUrl::split(url).is_some() => builder.connect_lazily(url),
            (Some(master), _) => builder.sentinel_lazily(urls, master),
            _ if self.cluster => builder.cluster_lazily(urls),
            _ if self.quorum => builder.quorum_lazily(urls),
            (None, [url]) => builder.connect_lazily(url),
            _ => {
                let message = "several URLs need --cluster, --quorum or --sentinel";
                return Err(Failure::new(USAGE, message));
            }
        };
        Ok(locker?)
    }

    /// Returns the URLs from `--url`, or from `REDIS_URL` if there are none.
    ///
    /// We deliberately do not default to localhost. Each host would silently lock on its own
    /// server, and the hosts would not exclude each other.
    fn urls(&self) -> Result<Vec<String>, Failure> {
        if !self.urls.is_empty() {
            return Ok(self.urls.clone());
        }
        let variable = env::var("REDIS_URL").unwrap_or_default();
        let variable = variable.trim();
        // Do not split a deployment URL, because it may have spaces between its hosts.
        if DeploymentUrl::split(variable).is_some() {
            return Ok(vec![variable.to_owned()]);
        }
        let urls: Vec<String> = variable.split_whitespace().map(str::to_owned).collect();
        if urls.len() > 1 && !is_url_list(variable) {
            let flaw = stray_characters::describe_flaw(variable).unwrap_or(
                "contains whitespace, but is not a list of URLs: write a space inside a URL as \
                 %20, and start each URL in a list with a scheme such as redis://",
            );
            return Err(Failure::new(USAGE, format!("REDIS_URL {flaw}")));
        }
        if urls.is_empty() {
            let message = "no Redis server given: set REDIS_URL, or use --url";
            return Err(Failure::new(USAGE, message));
        }
        Ok(urls)
    }

    #[cfg(feature = "tls")]
    fn with_certificates(&self, mut builder: Builder) -> Result<Builder, Failure> {
        // Keep the path out of the message, in case the user passed the private key itself.
        let read = |option: &str, file: &std::path::Path| {
            std::fs::read(file).map_err(|error| {
                let message = format!("the file given to {option} cannot be read: {error}");
                Failure::new(USAGE, message)
                    .with_hint(crate::command_line::usage::pem_hint(file.as_os_str()))
            })
        };
        if let Some(authorities) = &self.tls_ca {
            builder = builder.root_certificates(read("--tls-ca", authorities)?);
        }
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            let certificate = read("--tls-cert", certificate)?;
            builder = builder.client_certificate(certificate, read("--tls-key", key)?);
        }
        Ok(builder)
    }

    #[cfg(not(feature = "tls"))]
    #[expect(
        clippy::unused_self,
        clippy::unnecessary_wraps,
        reason = "as with `tls`"
    )]
    fn with_certificates(&self, builder: Builder) -> Result<Builder, Failure> {
        Ok(builder)
    }
}

/// Returns the value of the last option in `url` whose name has these letters, ignoring case and
/// punctuation.
fn url_option(url: &str, letters: &str) -> Option<String> {
    // redis-rs cannot parse a deployment's URL as a whole.
    let (_, query) = url.split_once('?')?;
    let url = parse_redis_url(&format!("redis://host?{query}"))?;
    let options = url.query_pairs().filter(|(name, _)| {
        let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "");
        name.eq_ignore_ascii_case(letters)
    });
    options.last().map(|(_, value)| value.into_owned())
}

/// Returns whether a server's reply rejects the password. Kvrocks has no error code for that.
fn mentions_wrong_password(reply: &str) -> bool {
    reply.contains("WRONGPASS") || reply.to_ascii_lowercase().contains("invalid password")
}

/// Returns whether `text` consists of several URLs, valid or not, separated by whitespace.
fn is_url_list(text: &str) -> bool {
    // `unix:/path` is a valid URL without `//`.
    let is_url = |word: &&str| word.contains("://") || parse_redis_url(word).is_some();
    let words: Vec<&str> = text.split_whitespace().collect();
    words.len() > 1 && words.iter().all(is_url)
}

/// Like [`stray_characters::describe_flaw`], but also reports whitespace where a URL cannot have
/// any.
fn describe_url_flaw(url: &str) -> Option<&'static str> {
    // Spaces are allowed in credentials, in a socket path, and around the commas between hosts.
    let after_credentials = url.rsplit('@').next().unwrap_or_default();
    let mut parts = after_credentials.split(',').map(str::trim);
    let has_whitespace = parts.any(|part| part.contains(char::is_whitespace));
    let is_misplaced = has_whitespace && url.into_connection_info().is_err();
    stray_characters::describe_flaw(url).or(is_misplaced.then_some("contains whitespace"))
}

fn with_credentials(builder: Builder, credentials: Option<Credentials>) -> Builder {
    let Some(credentials) = credentials else {
        return builder;
    };
    builder.credentials(move || {
        let credentials = credentials.clone();
        async { Ok::<_, Infallible>(credentials) }
    })
}
