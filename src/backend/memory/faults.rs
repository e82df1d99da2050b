//! Simulates faults, in which requests fail or hang without being executed.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use redis::RedisError;
use tokio::time::sleep;

use crate::error::Fault;

/// The server name used in messages.
pub(super) const NAME: &str = "memory";

/// How a request fails.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SimulatedFault {
    /// The request fails immediately, as if the connection were broken.
    Fail,
    /// The request times out, as if the server never replied.
    Hang,
}

/// The faults that a test has injected.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The faults for upcoming requests, in order, each with the number of requests it applies to.
    next: VecDeque<(SimulatedFault, usize)>,
    pub(super) is_outage: bool,
}

impl Faults {
    pub(super) fn add(&mut self, fault: SimulatedFault, count: usize) {
        if count > 0 {
            self.next.push_back((fault, count));
        }
    }

    /// Takes the fault for the next request, or returns `None` if that request should succeed.
    pub(super) fn next(&mut self) -> Option<SimulatedFault> {
        if self.is_outage {
            return Some(SimulatedFault::Fail);
        }
        let (fault, count) = self.next.front_mut()?;
        let fault = *fault;
        *count -= 1;
        if *count == 0 {
            self.next.pop_front();
        }
        Some(fault)
    }
}

impl SimulatedFault {
    /// Fails with the same error that a request to a real server would produce.
    pub(super) async fn fail<T>(self, timeout: Duration) -> Result<T, Fault> {
        if let Self::Hang = self {
            sleep(timeout).await;
            return Err(Fault::no_reply(&NAME.into(), "no answer in time"));
        }
        let broken = io::Error::new(io::ErrorKind::ConnectionReset, "connection reset");
        Err(Fault::temporary(&NAME.into(), RedisError::from(broken)))
    }
}
