//! The Lua scripts on a real server.

#[path = "../common/mod.rs"]
mod common;

mod batch_scripts;
mod foreign_keys;
mod invariants;
mod lost_weights;
mod lua_5_4;
mod old_snapshots;
mod round_numbers;
mod script_replies;
mod scripts;
mod shared_scripts;
