//! Adds advice to the errors with which rustls rejects a certificate, where its own message does not help.

use std::sync::Arc;
use std::{fmt, io};

use rustls::{CertificateError, OtherError};

/// A mistake that OpenSSL makes by default.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Mistake {
    /// `openssl req -x509` makes the certificate of an authority.
    #[error(
        "the server shows the certificate of an authority. Issue one for the server with it; or, if \
         it is self-signed, make it again with `-addext basicConstraints=critical,CA:FALSE`"
    )]
    Authority,
    /// `openssl x509 -req` makes a certificate of version 1, before OpenSSL 3.2.
    #[error(
        "the certificate is of X.509 version 1, and version 3 is needed. Issue it again with an \
         extension: add `-extfile FILE` to `openssl x509 -req`, with a line such as \
         `subjectAltName=DNS:HOST` in the file"
    )]
    Version1,
}

impl Mistake {
    /// The mistake that caused an error of rustls, if it is a known one.
    pub(super) fn behind(error: &rustls::Error) -> Option<Self> {
        let rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error
        else {
            return None;
        };
        // rustls does not export the type of the cause, so the cause is recognized by its `Debug` name.
        let name = format!("{cause:?}");
        let mut known = [Self::Authority, Self::Version1].into_iter();
        known.find(|mistake| mistake.name_in_rustls() == name)
    }

    fn name_in_rustls(self) -> &'static str {
        match self {
            Self::Authority => "CaUsedAsEndEntity",
            Self::Version1 => "UnsupportedCertVersion",
        }
    }
}

// rustls prints the cause with `Debug`, so the advice has to be in that form.
impl fmt::Debug for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {self}", self.name_in_rustls())
    }
}

/// Adds the advice to the error of a handshake, if there is any.
pub(super) fn with_advice(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    let Some(mistake) = inner.and_then(Mistake::behind) else {
        return error;
    };
    let cause = CertificateError::Other(OtherError(Arc::new(mistake)));
    io::Error::new(error.kind(), rustls::Error::InvalidCertificate(cause))
}
