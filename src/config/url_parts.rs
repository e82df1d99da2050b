//! Splits a URL into its parts. The parser of redis-rs cannot do that for a URL with several hosts.

/// The parts of `scheme://credentials@hosts/path?query#fragment`, without the characters between them,
/// and still percent-encoded. A missing part is empty. There is no `Debug`: any part can be a secret.
pub(super) struct UrlParts<'a> {
    pub(super) scheme: &'a str,
    pub(super) credentials: &'a str,
    pub(super) hosts: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) fragment: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Returns `None` if the text has no `://`. White space around the URL is dropped.
    pub(super) fn split(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.trim().split_once("://")?;
        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (rest, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (credentials, hosts) = rest.rsplit_once('@').unwrap_or(("", rest));
        Some(Self {
            scheme,
            credentials,
            hosts,
            path,
            query,
            fragment,
        })
    }

    /// Whether an `@` stands after the hosts, as it does if the credentials contain a `/`, `?` or `#`.
    pub(super) fn has_misplaced_at_sign(&self) -> bool {
        self.path.contains('@')
            || self.fragment.contains('@')
            || self.query.split('&').any(ends_credentials)
    }
}

/// Whether an option is the end of misread credentials, followed by `@` and the host. The only
/// option that can contain an `@` is the name of the client: `client_name=job@host`.
pub(super) fn ends_credentials(option: &str) -> bool {
    let name = option.split('=').next().unwrap_or_default();
    option.contains('@') && !matches!(&*normalize(name), "name" | "clientname")
}

/// The name of an option in a common form: clients write `clientName` or `client_name`.
pub(super) fn normalize(name: &str) -> String {
    let name = name.chars().filter(char::is_ascii_alphanumeric);
    name.collect::<String>().to_ascii_lowercase()
}
