//! Adds advice to the rustls certificate errors that are hard to act on by themselves.

use std::sync::Arc;
use std::{fmt, io};

use rustls::{CertificateError, OtherError};

/// A certificate problem caused by OpenSSL's default settings.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum CertificateProblem {
    /// `openssl req -x509` creates a CA certificate.
    #[error(
        "the server presented a CA certificate. Use that CA to issue a server certificate or, if \
         it is self-signed, recreate it with `-addext basicConstraints=critical,CA:FALSE`"
    )]
    CaCertificate,
    /// Before OpenSSL 3.2, `openssl x509 -req` creates a version 1 certificate.
    #[error(
        "the certificate is X.509 version 1, but version 3 is required. Reissue it with an \
         extension: add `-extfile FILE` to `openssl x509 -req`, with a line such as \
         `subjectAltName=DNS:HOST` in the file"
    )]
    Version1,
}

impl CertificateProblem {
    /// Returns the problem that caused a rustls error, if we recognize it.
    pub(super) fn from_rustls_error(error: &rustls::Error) -> Option<Self> {
        let rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error
        else {
            return None;
        };
        // rustls does not export the type of the cause, so we match on its `Debug` output.
        let name = format!("{cause:?}");
        let mut known = [Self::CaCertificate, Self::Version1].into_iter();
        known.find(|problem| problem.name_in_rustls() == name)
    }

    fn name_in_rustls(self) -> &'static str {
        match self {
            Self::CaCertificate => "CaUsedAsEndEntity",
            Self::Version1 => "UnsupportedCertVersion",
        }
    }
}

// rustls formats the cause with `Debug`, so that is where the advice has to go.
impl fmt::Debug for CertificateProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {self}", self.name_in_rustls())
    }
}

/// Adds advice to a handshake error, if we have any.
pub(super) fn with_advice(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let Some(problem) = inner.and_then(CertificateProblem::from_rustls_error) else {
        return error;
    };
    let cause = CertificateError::Other(OtherError(Arc::new(problem)));
    io::Error::new(error.kind(), rustls::Error::InvalidCertificate(cause))
}
