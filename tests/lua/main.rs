//! The Lua scripts on a real server.

#[path = "../common/mod.rs"]
mod common;

mod foreign_keys;
mod late_requests;
mod lost_weights;
mod many_scripts;
mod old_snapshots;
mod round_numbers;
mod script_answers;
mod scripts;
mod shared_scripts;
