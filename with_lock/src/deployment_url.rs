//! What with_lock has to know about the one URL of a whole deployment. The library parses and checks
//! the URL.

/// A URL such as `redis+quorum://user:password@a,b,c/1`. There is no `Debug`, because of the password.
pub(crate) struct DeploymentUrl<'a> {
    pub(crate) kind: Kind,
    /// The scheme of each server, such as `rediss`.
    scheme: &'a str,
    credentials: &'a str,
    hosts: &'a str,
    /// The path, the options and the fragment.
    rest: &'a str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Sentinel,
    Cluster,
    Quorum,
}

impl Kind {
    /// The word in the scheme, and in the option that says the same.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
            Self::Quorum => "quorum",
        }
    }
}

impl<'a> DeploymentUrl<'a> {
    /// Returns `None` if the scheme is not that of a deployment.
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

    /// A URL that has nothing but the same credentials, which with sentinels are the master's.
    pub(crate) fn credentials_as_url(&self) -> String {
        format!("redis://{}@host", self.credentials)
    }

    /// The URL of each server of a quorum. Empty for another deployment.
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
