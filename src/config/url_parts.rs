//! Splits a URL into its parts. We need this because redis-rs cannot parse a URL with several
//! hosts.

/// The parts of `scheme://credentials@hosts/path?query#fragment`, without the delimiters and still
/// percent-encoded. Missing parts are empty.
///
/// This type does not implement `Debug`, because any part may contain a secret.
pub(super) struct UrlParts<'a> {
    pub(super) scheme: &'a str,
    pub(super) credentials: &'a str,
    pub(super) hosts: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) fragment: &'a str,
}

impl<'a> UrlParts<'a> {
    /// Splits `url`, ignoring surrounding whitespace. Returns `None` if it does not contain `://`.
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

    /// Returns `true` if there is an `@` after the hosts, which happens when the credentials
    /// contain an unescaped `/`, `?` or `#`.
    pub(super) fn has_misplaced_at_sign(&self) -> bool {
        self.path.contains('@')
            || self.fragment.contains('@')
            || self.query.split('&').any(ends_credentials)
    }
}

/// Returns `true` if `option` looks like the tail of misread credentials, followed by `@` and the
/// host. The only real option that may contain an `@` is the client name, as in
/// `client_name=job@host`.
pub(super) fn ends_credentials(option: &str) -> bool {
    let name = option.split('=').next().unwrap_or_default();
    option.contains('@') && !matches!(&*normalize(name), "name" | "clientname")
}

/// Normalizes an option name, so that spellings such as `clientName` and `client_name` compare
/// equal.
pub(super) fn normalize(name: &str) -> String {
    let name = name.chars().filter(char::is_ascii_alphanumeric);
    name.collect::<String>().to_ascii_lowercase()
}
