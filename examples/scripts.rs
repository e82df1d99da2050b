//! Prints the Lua scripts exactly as they are sent to Redis: assembled from the files in `src/lua`,
//! with the comments removed.
//!
//! ```sh
//! cargo run --example scripts                   # print all scripts
//! cargo run --example scripts -- shared_release # print one script
//! ```
//!
//! Use the output to look up a line number from a Redis error, or a digest from `SLOWLOG`. The
//! first line of a script contains the default value of `Builder::fencing_counter_ttl`, so the
//! digests are different if you change that setting.

#[path = "../src/backend/redis/script/names.rs"]
#[expect(dead_code, reason = "only the names are needed")]
mod names;
#[path = "../src/backend/redis/script/text.rs"]
mod text;

use std::io::{self, Write};
use std::process::ExitCode;

use names::NAMES;

const COUNTER_TTL_MILLIS: u64 = 3_600_000;

fn main() -> ExitCode {
    let output = match std::env::args().nth(1) {
        None => all_scripts(),
        Some(name) if NAMES.contains(&&*name) => text::text(&name, COUNTER_TTL_MILLIS),
        Some(name) => {
            eprintln!("unknown script {name:?}; choose from: {}", NAMES.join(" "));
            return ExitCode::FAILURE;
        }
    };
    // `print!` would panic on a closed pipe, for example when the output is piped to `head`.
    match io::stdout().write_all(output.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Returns all scripts, each preceded by a comment with its name and digest.
fn all_scripts() -> String {
    let scripts = NAMES.iter().map(|name| {
        let text = text::text(name, COUNTER_TTL_MILLIS);
        let script = redis::Script::new(&text);
        format!("-- {name}: {}\n{text}\n", script.get_hash())
    });
    scripts.collect()
}

#[cfg(all(test, unix))]
mod tests {
    #[test]
    fn printed_scripts_match_those_sent_to_redis() {
        let server = testkit::Server::start();
        let locker = redlease::blocking::Locker::connect(server.url()).unwrap();
        locker.reader("lock:a").lock().unwrap().unlock().unwrap();

        let printed = super::all_scripts();
        for heading in ["-- shared_acquire: ", "-- shared_release: "] {
            let digest = printed.lines().find_map(|line| line.strip_prefix(heading));
            let known: Vec<bool> = server.command(&["SCRIPT", "EXISTS", digest.unwrap()]);
            assert_eq!(known, [true], "{heading}");
        }
    }
}
