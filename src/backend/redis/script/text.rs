//! Assembles the scripts from the files in `src/lua`.
//!
//! A line of the form `--#include NAME …` is replaced by the named files. Each file is included
//! only once, where it is first named.
//!
//! A script for shared locks, `shared_NAME`, includes `shared_X` instead of `X` if both exist. This
//! lets mutexes and shared locks use the same script with different helper functions.
//!
//! This file is also used by the tests and by `examples/scripts.rs`.

macro_rules! files {
    ($($folder:literal: $($name:ident)*;)*) => {
        [$($((
            stringify!($name),
            include_str!(concat!("../../../lua/", $folder, stringify!($name), ".lua")),
        ),)*)*]
    };
}

const FILES: &[(&str, &str)] = &files! {
    "":
        acquire acquire_all acquire_member adopt batch check check_many commit count_visit enqueue
        force_release force_release_owner holder identity keep kind leave probe raise raise_all
        release renew renew_many restore retire shared_acquire shared_check shared_downgrade
        shared_enqueue shared_heartbeats shared_holder shared_renew shared_watch unwatch watch;
    "include/":
        at_least clock_ahead count counter digits dry_write early_release expire_earlier extend fence
        fence_owner find grant heartbeat holder_value holders letting_in no_field number owned places queue
        record shared_catch_up shared_dry_write shared_early_release shared_family shared_find
        shared_holders shared_lease shared_owned shared_queue shared_record shared_weight shared_writes
        take up_to_date waiters waiting wake_first weight writable;
};

const SHARED: &str = "shared_";

/// Returns the source of a script, with a first line that defines the fencing counter's TTL.
/// Comments are stripped, because the source is sent to every server.
pub(crate) fn text(name: &str, counter_ttl_millis: u64) -> String {
    let (family, name) = match name.strip_prefix(SHARED) {
        Some(name) => (SHARED, name),
        None => ("", name),
    };
    let mut text = format!("local COUNTER_TTL = '{counter_ttl_millis}'\n");
    include(family, name, &mut Vec::new(), &mut text);
    text
}

/// Appends a file and everything it includes to `text`, unless it is already in `included`.
fn include(family: &str, name: &str, included: &mut Vec<&str>, text: &mut String) {
    let of_family = format!("{family}{name}");
    let find = |name: &str| FILES.iter().find(|(known, _)| *known == name);
    let file = find(&of_family).or_else(|| find(name));
    let (name, file) = file.unwrap_or_else(|| panic!("there is no {name}.lua"));
    if included.contains(name) {
        return;
    }
    included.push(name);
    for line in file.lines().map(str::trim) {
        if let Some(names) = line.strip_prefix("--#include ") {
            for name in names.split(' ') {
                include(family, name, included, text);
            }
        } else if !line.is_empty() && !line.starts_with("--") {
            text.push_str(line);
            text.push('\n');
        }
    }
}
