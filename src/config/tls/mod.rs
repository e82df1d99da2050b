//! Opens TLS connections and classifies TLS errors, if a TLS feature is enabled.
//!
//! redis-rs panics if rustls has no default crypto provider and cannot pick one on its own. To
//! prevent this, every TLS client, including one passed in by the user, goes through
//! [`Certificates::apply`], which installs a default provider.

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
mod advice;
#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
mod dial;
#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
mod pem;
#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
mod with_rustls;
#[cfg(not(any(feature = "tls", feature = "tls-aws-lc-rs")))]
mod without;

use redis::{ConnectionAddr, ConnectionInfo};

use crate::error::Error;

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
use self::with_rustls as imp;
#[cfg(not(any(feature = "tls", feature = "tls-aws-lc-rs")))]
use self::without as imp;

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
pub(crate) use self::imp::ClientCertificate;
pub(crate) use self::imp::{
    Certificates, Handshake, Tls, ensure_compiled_in, is_not_tls, is_refusal, is_unknown_authority,
};

impl Certificates {
    /// Applies these certificates to a connection's settings.
    pub(crate) fn apply(&self, info: ConnectionInfo) -> Result<ConnectionInfo, Error> {
        if matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            self.prepare(info)
        } else if self.are_configured() {
            Err(Error::invalid(
                None,
                "certificates need TLS: use a rediss:// url",
            ))
        } else {
            Ok(info)
        }
    }
}

#[cfg(any(feature = "tls", feature = "tls-aws-lc-rs"))]
#[cfg(test)]
mod tests {
    use std::io;

    use redis::RedisError;
    use rustls::{
        AlertDescription, CertificateError, InvalidMessage, PeerIncompatible, PeerMisbehaved,
    };

    use super::*;

    fn error(error: rustls::Error) -> RedisError {
        io::Error::new(io::ErrorKind::InvalidData, error).into()
    }

    #[test]
    fn certificate_and_negotiation_errors_are_permanent() {
        for refusal in [
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer),
            rustls::Error::InvalidCertificate(CertificateError::NotValidForName),
            rustls::Error::PeerIncompatible(PeerIncompatible::NoKxGroupsInCommon),
            rustls::Error::AlertReceived(AlertDescription::UnknownCA),
            rustls::Error::AlertReceived(AlertDescription::CertificateRequired),
        ] {
            assert!(
                is_refusal(&error(refusal.clone())),
                "should be permanent: {refusal}"
            );
        }
    }

    #[test]
    fn transport_errors_are_not_permanent() {
        for fault in [
            rustls::Error::AlertReceived(AlertDescription::CloseNotify),
            rustls::Error::AlertReceived(AlertDescription::InternalError),
            rustls::Error::AlertReceived(AlertDescription::BadRecordMac),
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType),
            rustls::Error::PeerMisbehaved(PeerMisbehaved::TooMuchEarlyDataReceived),
            rustls::Error::DecryptError,
        ] {
            assert!(
                !is_refusal(&error(fault.clone())),
                "must not be permanent: {fault}"
            );
        }
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert!(!is_refusal(&reset.into()));
    }
}
