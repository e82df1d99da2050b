//! No script may modify a key whose type differs from the one that the lock stores under that name.

use std::fs;

use redis::{Connection, Script, Value, cmd};
use testkit::Server;

use crate::common::lua::{text, with_overwriting_set};

const FLOOR: &str = "1790000000000000";

/// The name of a key, and the type that a lock stores there.
type Key = (&'static str, &'static str);

const LOCK: Key = ("k", "string");
const HOLDERS: Key = ("k", "zset");
const COUNTER: Key = ("{k}:fence", "string");
const OWNER: Key = ("{k}:fence-owner", "string");
const QUEUE: Key = ("{k}:lock-queue", "zset");
const WAITERS: Key = ("{k}:lock-waiters", "hash");
const WEIGHTS: Key = ("{k}:lock-weights", "hash");

const MUTEX: &[Key] = &[LOCK, COUNTER, QUEUE, WAITERS];
const MEMBER: &[Key] = &[LOCK, COUNTER, OWNER, QUEUE, WAITERS];
const MEMBER_BY_FORCE: &[Key] = &[LOCK, COUNTER, QUEUE, WAITERS, OWNER];
const SHARED: &[Key] = &[HOLDERS, COUNTER, QUEUE, WAITERS, WEIGHTS];

/// Each script with its keys and arguments. `$v` stands for the caller's value, `$f` for the first
/// fencing token, and `-` for an empty argument.
const CALLS: &[(&str, &[Key], &str)] = &[
    ("acquire", MUTEX, "$v 9000 $f"),
    ("acquire_all", MUTEX, "9000 $f 1 $v"),
    ("acquire_member", MEMBER, "$v 9000 $f"),
    // This floor is too short to be compared as text, so the call takes the slow path.
    ("acquire_member", MEMBER, "$v 9000 1"),
    ("adopt", MUTEX, "w 9000 $f $v"),
    ("batch", MUTEX, "1 9000 - $v $f"),
    ("batch", MEMBER, "1 9000 - $v $f"),
    ("batch", MUTEX, "0 0 - $v"),
    ("check", &[LOCK], "$v"),
    ("check_many", &[LOCK], "$v"),
    ("commit", &[LOCK], "1 0 1 $v 0 1 PING 1 9e15"),
    ("enqueue", MUTEX, "$v $f 3000 9000 1 1 redlease:c"),
    ("force_release", MUTEX, ""),
    ("force_release", MEMBER_BY_FORCE, "quorum"),
    ("force_release_owner", MUTEX, "- ann"),
    ("force_release_owner", MEMBER_BY_FORCE, "quorum ann"),
    ("holder", MUTEX, ""),
    ("keep", MUTEX, "$v - - - $f 9000 1"),
    ("kind", &[LOCK], ""),
    ("leave", MUTEX, "$v"),
    ("raise", MEMBER, "$v $f $f"),
    ("raise_all", &[LOCK, COUNTER], "$f $v"),
    ("release", MUTEX, "$v - 1 2"),
    ("renew", &[LOCK], "$v 9000"),
    ("renew_many", &[LOCK], "$v 9000"),
    ("restore", MEMBER, "$v 9000 $f $f"),
    ("retire", MUTEX, "$v 9000"),
    ("unwatch", &[LOCK], ""),
    ("watch", &[LOCK], ""),
    ("shared_acquire", SHARED, "$v 9000 $f 1 2 4"),
    ("shared_adopt", SHARED, "permit:w 9000 $f $v"),
    ("shared_check", SHARED, "$v 1"),
    ("shared_commit", &[HOLDERS], "1 0 1 $v 0 1 PING 1 9e15"),
    ("shared_downgrade", SHARED, "$v - - - 9000"),
    (
        "shared_enqueue",
        SHARED,
        "$v $f 3000 9000 1 1 2 4 redlease:c",
    ),
    ("shared_force_release", SHARED, ""),
    ("shared_force_release_owner", SHARED, "- ann"),
    ("shared_heartbeats", SHARED, "$f - - $v $r"),
    ("shared_holder", SHARED, "$v"),
    ("shared_keep", SHARED, "$v - - - $f 9000 1"),
    ("shared_leave", SHARED, "$v"),
    ("shared_release", SHARED, "$v - 1 2"),
    ("shared_renew", SHARED, "$v 9000 1"),
    ("shared_retire", SHARED, "$v 9000"),
    ("shared_watch", SHARED, ""),
];

/// These scripts run when connecting, and are only given random key names.
const WITH_RANDOM_KEYS: [&str; 3] = ["count_visit", "identity", "probe"];

/// Each type, with the commands that write and read a key of that type. The commands omit the key.
const TYPES: [(&str, &[&str], &[&str]); 5] = [
    ("string", &["SET", "data"], &["GET"]),
    ("hash", &["HSET", "", "1", "a", "2"], &["HVALS"]),
    ("list", &["RPUSH", "a"], &["LRANGE", "0", "-1"]),
    ("set", &["SADD", "a"], &["SMEMBERS"]),
    ("zset", &["ZADD", "1", "a"], &["ZRANGE", "0", "-1"]),
];

const VALUE: &str = "1b4e28ba-2fa1-11d2-883f-0016d3cca427:ann";
const PERMIT: &str = "permit:1b4e28ba-2fa1-11d2-883f-0016d3cca427:ann";

fn run(connection: &mut Connection, key: &str, words: &[&str]) -> Option<Value> {
    let (command, arguments) = (words[0], &words[1..]);
    cmd(command).arg(key).arg(arguments).query(connection).ok()
}

fn expand(arguments: &'static str, value: &'static str) -> Vec<&'static str> {
    let expand = |word| match word {
        "$v" => value,
        "$f" => FLOOR,
        "$r" => "3000 9000 1 1 1 4 redlease:c",
        "-" => "",
        _ => word,
    };
    arguments.split_whitespace().map(expand).collect()
}

#[test]
fn no_script_changes_a_key_of_another_type() {
    assert_other_types_are_unchanged(text);
}

#[test]
fn no_script_changes_a_key_of_another_type_if_set_nx_would_overwrite_it() {
    assert_other_types_are_unchanged(|script| with_overwriting_set(&text(script)));
}

fn assert_other_types_are_unchanged(code_of: fn(&str) -> String) {
    let server = Server::start();
    let connection = &mut server.client();
    let mut changed = Vec::new();
    for &(script, keys, arguments) in CALLS {
        let names: Vec<_> = keys.iter().map(|(name, _)| *name).collect();
        let (value, hold) = match keys[0] {
            LOCK => (VALUE, vec!["SET", VALUE, "PX", "60000"]),
            _ => (PERMIT, vec!["ZADD", "9999999999999", PERMIT]),
        };
        let code = Script::new(&code_of(script));
        let mut call = code.key(&names);
        call.arg(expand(arguments, value));
        for &(key, own_type) in keys {
            // `force_release` is documented to remove a lock key of any type.
            if key == "k" && script.ends_with("force_release") {
                continue;
            }
            for (other_type, write, read) in TYPES.into_iter().filter(|it| it.0 != own_type) {
                for is_held in [false, true] {
                    cmd("DEL").arg(&names).exec(connection).unwrap();
                    if is_held && key != "k" {
                        run(connection, "k", &hold).unwrap();
                    }
                    run(connection, key, write).unwrap();
                    let state = |connection: &mut Connection| {
                        [read, &["PTTL"]].map(|words| run(connection, key, words))
                    };
                    let before = state(connection);
                    if let Err(error) = call.invoke::<Value>(connection) {
                        let is_about_the_type = error.to_string().contains("WRONGTYPE");
                        assert!(is_about_the_type, "{script}, {key}: {error}");
                    }
                    if state(connection) != before {
                        changed.push(format!("{script}: a {other_type} under {key}"));
                    }
                }
            }
        }
    }
    changed.dedup();
    assert!(changed.is_empty(), "{changed:#?}");
}

#[test]
fn every_script_is_tried_on_keys_of_other_types() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/lua");
    for file in fs::read_dir(folder).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if let Some(script) = name.strip_suffix(".lua") {
            let is_tried = CALLS.iter().any(|call| call.0 == script);
            assert!(is_tried || WITH_RANDOM_KEYS.contains(&script), "{script}");
        }
    }
}
