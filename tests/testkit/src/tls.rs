//! Servers that listen with TLS in addition to their plain port.

use std::fs;
use std::path::{Path, PathBuf};

/// A certificate and its key, stored in files that belong to the issuing authority.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The path of the certificate.
    pub certificate: PathBuf,
    /// The path of the private key.
    pub key: PathBuf,
}

/// A server's TLS settings.
#[derive(Clone, Debug)]
pub struct Tls {
    identity: Identity,
    root: PathBuf,
    options: Vec<&'static str>,
}

impl Identity {
    /// Returns the certificate, as PEM.
    pub fn certificate_pem(&self) -> String {
        fs::read_to_string(&self.certificate).expect("the certificate file should be readable")
    }

    /// Returns the private key, as PEM.
    pub fn key_pem(&self) -> String {
        fs::read_to_string(&self.key).expect("the key file should be readable")
    }
}

impl Tls {
    /// Creates settings with `identity` as the server's certificate, issued by the authority whose
    /// certificate is in the file `root`. Clients do not need a certificate.
    pub fn new(root: impl AsRef<Path>, identity: Identity) -> Self {
        Self {
            identity,
            root: root.as_ref().to_owned(),
            options: vec!["--tls-auth-clients", "no"],
        }
    }

    /// Requires clients to present a certificate from the same authority.
    #[must_use]
    pub fn with_client_auth(mut self) -> Self {
        self.options.extend(["--tls-auth-clients", "yes"]);
        self
    }

    /// Limits the server to TLS 1.2.
    #[must_use]
    pub fn max_tls_1_2(mut self) -> Self {
        self.options.extend(["--tls-protocols", "TLSv1.2"]);
        self
    }

    /// Returns the server's command-line arguments for these settings.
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
