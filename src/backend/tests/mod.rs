//! Support for the unit tests of the quorum and of the layers above the backends.

pub(crate) mod faulty;
pub(crate) mod race;
