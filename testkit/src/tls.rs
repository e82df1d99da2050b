//! Servers that listen with TLS beside their plain port.

use std::fs;
use std::path::{Path, PathBuf};

/// A certificate and its key, in files of the authority that issued it.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The file with the certificate.
    pub certificate: PathBuf,
    /// The file with its private key.
    pub key: PathBuf,
}

/// How a server listens with TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    identity: Identity,
    root: PathBuf,
    options: Vec<&'static str>,
}

impl Identity {
    /// The certificate, as PEM.
    pub fn certificate_pem(&self) -> String {
        fs::read_to_string(&self.certificate).expect("a file of the authority")
    }

    /// The private key, as PEM.
    pub fn key_pem(&self) -> String {
        fs::read_to_string(&self.key).expect("a file of the authority")
    }
}

impl Tls {
    /// With a certificate that says who the server is, by the authority whose own is in the file
    /// `root`. Clients need none.
    pub fn new(root: impl AsRef<Path>, identity: Identity) -> Self {
        Self {
            identity,
            root: root.as_ref().to_owned(),
            options: vec!["--tls-auth-clients", "no"],
        }
    }

    /// Clients need a certificate of the same authority.
    #[must_use]
    pub fn with_client_auth(mut self) -> Self {
        self.options.extend(["--tls-auth-clients", "yes"]);
        self
    }

    /// The newest version of TLS is 1.2.
    #[must_use]
    pub fn max_tls_1_2(mut self) -> Self {
        self.options.extend(["--tls-protocols", "TLSv1.2"]);
        self
    }

    /// What a server is started with.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let file = |path: &Path| path.display().to_string();
        let mut arguments = vec![
            "--tls-cert-file".to_owned(),
            file(&self.identity.certificate),
        ];
        arguments.extend(["--tls-key-file".to_owned(), file(&self.identity.key)]);
        arguments.extend(["--tls-ca-cert-file".to_owned(), file(&self.root)]);
        arguments.extend(self.options.iter().map(|&option| option.to_owned()));
        arguments
    }
}
