//! Certificates for TLS tests. This is separate from `testkit` so that the examples do not need its
//! dependencies.

#![allow(
    clippy::missing_panics_doc,
    reason = "a panic is how a test says what went wrong"
)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use tempfile::TempDir;

use testkit::Identity;

/// The host names under which test servers are reached.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate authority. It writes the certificates that it issues to files, which are deleted
/// on drop.
#[derive(Debug)]
pub struct Authority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    folder: TempDir,
    root: PathBuf,
    issued: AtomicU32,
}

impl Authority {
    /// Creates a new authority, which nothing trusts yet.
    #[allow(clippy::new_without_default, reason = "each has a key of its own")]
    pub fn new() -> Self {
        Self::with_key(key())
    }

    /// Like [`Self::new`], but with an Ed25519 key instead of an ECDSA key.
    pub fn with_ed25519() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519);
        Self::with_key(key.expect("generating a key pair should succeed"))
    }

    fn with_key(key: KeyPair) -> Self {
        let mut params = params(&[], "redlease test authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, key)
            .expect("signing the certificate should succeed");
        let folder = tempfile::tempdir().expect("creating a temporary directory should succeed");
        let root = folder.path().join("root.crt");
        fs::write(&root, issuer.pem()).expect("writing the certificate file should succeed");
        Self {
            issuer,
            folder,
            root,
            issued: AtomicU32::new(0),
        }
    }

    /// Returns the root certificate, as PEM.
    pub fn root(&self) -> String {
        self.issuer.pem()
    }

    /// Returns the path of the root certificate.
    pub fn root_file(&self) -> PathBuf {
        self.root.clone()
    }

    /// Issues a certificate for a server on the loopback interface.
    pub fn server(&self) -> Identity {
        self.issue(params(&LOOPBACK, "redlease test server"))
    }

    /// Issues a certificate for a server with a different host name.
    pub fn server_named(&self, host: &str) -> Identity {
        self.issue(params(&[host], "redlease test server elsewhere"))
    }

    /// Issues a long-expired certificate for a server on the loopback interface.
    pub fn expired_server(&self) -> Identity {
        let mut params = params(&LOOPBACK, "redlease expired test server");
        params.not_before = date_time_ymd(2001, 1, 1);
        params.not_after = date_time_ymd(2002, 1, 1);
        self.issue(params)
    }

    /// Issues a certificate for a server on the loopback interface that is also a CA certificate,
    /// like the ones that a plain `openssl req -x509` creates.
    pub fn server_with_ca_flag(&self) -> Identity {
        let mut params = params(&LOOPBACK, "redlease test server and authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        self.issue(params)
    }

    /// Issues a client certificate.
    pub fn client(&self) -> Identity {
        self.issue(params(&[], "redlease test client"))
    }

    fn issue(&self, params: CertificateParams) -> Identity {
        let name = self.issued.fetch_add(1, Ordering::Relaxed);
        let key = key();
        let certificate = params.signed_by(&key, &self.issuer);
        let identity = Identity {
            certificate: self.folder.path().join(format!("{name}.crt")),
            key: self.folder.path().join(format!("{name}.key")),
        };
        let pem = certificate
            .expect("signing the certificate should succeed")
            .pem();
        fs::write(&identity.certificate, pem).expect("writing the certificate file should succeed");
        fs::write(&identity.key, key.serialize_pem()).expect("writing the key file should succeed");
        identity
    }
}

impl AsRef<Path> for Authority {
    /// Returns the path of the root certificate.
    fn as_ref(&self) -> &Path {
        &self.root
    }
}

fn params(names: &[&str], common_name: &str) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    let mut params =
        CertificateParams::new(names).expect("the certificate's host names should be valid");
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params
}

fn key() -> KeyPair {
    // The default curve, P-384, makes a handshake several times as slow.
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .expect("generating a key pair should succeed")
}
