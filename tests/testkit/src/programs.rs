//! Chooses between the programs of Redis and Valkey. Some systems only package Valkey, without
//! links under Redis's names.

use std::env;

/// Returns `redis-server`, or `valkey-server` if only that is on the `PATH`.
pub fn server_program() -> &'static str {
    redis_or_valkey("redis-server", "valkey-server")
}

/// Returns `redis-cli`, or `valkey-cli` if only that is on the `PATH`.
pub fn cli_program() -> &'static str {
    redis_or_valkey("redis-cli", "valkey-cli")
}

fn redis_or_valkey(redis: &'static str, valkey: &'static str) -> &'static str {
    if !is_on_path(redis) && is_on_path(valkey) {
        valkey
    } else {
        redis
    }
}

fn is_on_path(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|folder| folder.join(program).is_file())
}
