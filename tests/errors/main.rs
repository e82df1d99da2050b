//! Which error a call returns, and how it is worded.

#[path = "../common/mod.rs"]
mod common;

mod error_wording;
mod other_types;
mod server_wording;
