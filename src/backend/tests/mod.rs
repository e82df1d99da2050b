//! Support for the unit tests of the backends and of the layers above them.

pub(crate) mod faulty;
pub(crate) mod race;

use crate::backend::{Grant, PushListener};

/// Ignores all notifications.
#[derive(Debug)]
pub(crate) struct NoopListener;

impl PushListener for NoopListener {
    fn changed(&self, _key: &str) {}
    fn pushes_missed(&self, _connection: Option<u64>) {}
    fn granted(&self, _grant: Grant) {}
}
