//! Extracts the few parts of a Sentinel, Cluster or quorum URL that with_lock needs itself. Full
//! parsing and validation are left to the library.

/// A URL such as `redis+quorum://user:password@a,b,c/1`. It does not implement `Debug`, because it
/// may contain a password.
pub(crate) struct DeploymentUrl<'a> {
    pub(crate) kind: Kind,
    /// The scheme to use for the individual servers, such as `rediss`.
    scheme: &'a str,
    credentials: &'a str,
    hosts: &'a str,
    /// Everything after the hosts: the path, the query and the fragment.
    rest: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Sentinel,
    Cluster,
    Quorum,
}

impl Kind {
    /// Returns the name used in both the URL scheme and the option, as in `redis+cluster://` and
    /// `--cluster`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::Quorum => "quorum",
        }
    }
}

impl<'a> DeploymentUrl<'a> {
    /// Splits `url` into its parts. Returns `None` unless its scheme names Sentinel, Cluster or a
    /// quorum.
    pub(crate) fn split(url: &'a str) -> Option<Self> {
        let (scheme, rest) = url.trim().split_once("://")?;
        let (scheme, name) = scheme.split_once(['+', '-'])?;
        let mut kinds = [Kind::Sentinel, Kind::Cluster, Kind::Quorum].into_iter();
        let kind = kinds.find(|kind| kind.name().eq_ignore_ascii_case(name))?;
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (credentials, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        Some(Self {
            kind,
            scheme,
            credentials,
            hosts,
            rest,
        })
    }

    /// Returns a dummy single-server URL with the same credentials, so that redis-rs can parse
    /// them. In a Sentinel URL, these are the master's credentials.
    pub(crate) fn credentials_as_url(&self) -> String {
        format!("redis://{}@host", self.credentials)
    }

    /// Returns the URL of each server in a quorum, or an empty list for other deployments.
    pub(crate) fn quorum_members(&self) -> Vec<String> {
        let Self {
            scheme,
            credentials,
            rest,
            ..
        } = self;
        let hosts = self.hosts.split(',').filter(|_| self.kind == Kind::Quorum);
        let url = |host: &str| format!("{scheme}://{credentials}@{}{rest}", host.trim());
        hosts.map(url).collect()
    }
}
