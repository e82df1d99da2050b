//! What a server has revealed about itself.
//!
//! [`look`] keeps a connection's [`info`] up to date, and [`risks`] warns about what it shows. Whether the
//! server may grant locks is decided in `server/checks/`.

pub(crate) mod data_age;
pub(crate) mod info;
pub(crate) mod layout;
pub(crate) mod look;
mod risks;
mod role;
pub(crate) mod server_time;
pub(crate) mod start_hint;
