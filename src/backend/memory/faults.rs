//! Simulates faults: requests fail or hang, and are not carried out.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use redis::RedisError;
use tokio::time::sleep;

use crate::error::Fault;

/// The name of the server in messages.
pub(super) const NAME: &str = "memory";

/// How a request fails.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SimulatedFault {
    /// At once, like a request over a broken connection.
    Fail,
    /// After the timeout, like a request without a reply.
    Hang,
}

/// The faults that a test has asked for.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// The faults of the next requests, in order, each with its count.
    next: VecDeque<(SimulatedFault, usize)>,
    pub(super) is_outage: bool,
}

impl Faults {
    pub(super) fn add(&mut self, fault: SimulatedFault, count: usize) {
        if count > 0 {
            self.next.push_back((fault, count));
        }
    }

    /// Takes the fault for the next request. `None` if that request is to succeed.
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
    /// Fails like a request to a real server, with the same cause.
    pub(super) async fn fail<T>(self, timeout: Duration) -> Result<T, Fault> {
        if let Self::Hang = self {
            sleep(timeout).await;
            return Err(Fault::no_reply(&NAME.into(), "no answer in time"));
        }
        let broken = io::Error::new(io::ErrorKind::ConnectionReset, "connection reset");
        Err(Fault::temporary(&NAME.into(), RedisError::from(broken)))
    }
}
