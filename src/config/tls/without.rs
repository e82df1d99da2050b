//! Stubs that replace the TLS modules when no TLS feature is enabled.

use std::net::SocketAddr;

use redis::{ConnectionInfo, RedisError, RedisResult};
use tokio::net::TcpStream;

use crate::error::{Cause, Error};

/// Without TLS, there are no certificates.
#[derive(Clone, Debug, Default)]
pub(crate) struct Certificates {}

#[allow(clippy::unused_self, reason = "as with TLS")]
impl Certificates {
    pub(crate) fn are_configured(&self) -> bool {
        false
    }

    pub(super) fn prepare(&self, info: ConnectionInfo) -> Result<ConnectionInfo, Error> {
        ensure_compiled_in().map(|()| info)
    }
}

/// Without TLS, redis-rs opens all connections.
pub(crate) struct Tls;

pub(crate) struct Handshake;

pub(crate) type Stream = TcpStream;

#[allow(clippy::unused_async, reason = "as with TLS")]
impl Tls {
    pub(crate) fn new(_: &Certificates) -> Result<Self, Error> {
        Ok(Self)
    }

    pub(crate) async fn prepare(
        &self,
        info: ConnectionInfo,
    ) -> Result<(ConnectionInfo, Handshake), Cause> {
        Ok((info, Handshake))
    }
}

#[allow(clippy::unused_async, reason = "as with TLS")]
impl Handshake {
    pub(crate) async fn dial(
        &self,
        _: &ConnectionInfo,
        _: &[SocketAddr],
    ) -> RedisResult<Option<Stream>> {
        Ok(None)
    }
}

/// Always fails, because TLS is not compiled in. redis-rs would also fail, but later and with a
/// less helpful message.
pub(crate) fn ensure_compiled_in() -> Result<(), Error> {
    Err(Error::invalid(
        None,
        "TLS is not compiled in: enable the cargo feature `tls` of redlease",
    ))
}

pub(crate) fn is_refusal(_: &RedisError) -> bool {
    false
}

pub(crate) fn is_unknown_authority(_: &RedisError) -> bool {
    false
}

pub(crate) fn is_not_tls(_: &RedisError) -> bool {
    false
}
