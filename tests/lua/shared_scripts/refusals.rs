//! The scripts for shared locks on a server that rejects writes or is out of memory, and on keys
//! that contain foreign data.

use super::*;

const LATER: &str = "9000000000000";

/// States that a stale replica may be in.
const STALE: [(&str, &[&[&str]]); 7] = [
    ("nothing", &[]),
    ("another value", &[&["ZADD", "k", LATER, "permit:w"]]),
    ("our value", &[&["ZADD", "k", LATER, "permit:v"]]),
    (
        "one whose lease is over",
        &[&["ZADD", "k", "1", "permit:w"]],
    ),
    ("another kind", &[&["ZADD", "k", LATER, "reader:w"]]),
    ("a mutex", &[&["SET", "k", "v"]]),
    (
        "a full lock and a queue",
        &[
            &["ZADD", "k", LATER, "permit:w"],
            &["HSET", "{k}:lock-weights", "permit:w", "3", "", "3"],
            &["ZADD", "{k}:lock-queue", "1", "permit:x"],
        ],
    ),
];

fn assert_each_script_fails(server: &Server, disable: &[&str], enable: &[&str], text: &str) {
    let mut client = Client::new(server, "k");
    for (stale, commands) in STALE {
        server.command::<()>(&["FLUSHALL"]);
        for command in commands {
            server.command::<Value>(command);
        }
        server.command::<()>(disable);
        for (name, arguments) in calls("permit:v") {
            match client.eval(name, &arguments) {
                Ok(answer) => panic!(
                    "{name} should fail on a server with stale data ({stale}), got {answer:?}"
                ),
                Err(error) => {
                    assert!(error.to_string().contains(text), "{name}, {stale}: {error}");
                }
            }
        }
        server.command::<()>(enable);
    }
}

#[test]
fn p13_every_shared_script_fails_on_a_replica() {
    assert_each_script_fails(
        &Server::start(),
        &["REPLICAOF", "127.0.0.1", "1"],
        &["REPLICAOF", "NO", "ONE"],
        "read only replica",
    );
}

#[test]
fn p13_every_shared_script_fails_on_a_master_that_lost_its_replicas() {
    let Some(server) = Server::with_min_replicas_check() else {
        return;
    };
    assert_each_script_fails(
        &server,
        &["CONFIG", "SET", "min-replicas-to-write", "1"],
        &["CONFIG", "SET", "min-replicas-to-write", "0"],
        "good replicas",
    );
}

#[test]
fn a_key_of_another_type_is_not_treated_as_ours_or_modified() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    for make in [&["SET", "k", "permit:v"][..], &["HSET", "k", "a", "1"]] {
        server.command::<()>(&["FLUSHALL"]);
        server.command::<Value>(make);
        let before: Vec<u8> = server.command(&["DUMP", "k"]);
        for (name, arguments) in calls("permit:v") {
            let expected = match name {
                "acquire" | "enqueue" => None,
                "check" => Some(vec![-3]),
                "keep" => Some(vec![-1, 0]),
                "adopt" => Some(vec![0, 0]),
                "force_release" => continue,
                _ => Some(vec![0]),
            };
            match expected {
                Some(expected) => {
                    assert_eq!(client.numbers(name, &arguments), expected, "{name}")
                }
                None => {
                    let error = client
                        .eval(name, &arguments)
                        .expect_err(&format!("{name} should fail on a key of the wrong type"));
                    assert!(error.to_string().contains("WRONGTYPE"), "{name}: {error}");
                }
            }
        }
        assert_eq!(server.command::<Vec<u8>>(&["DUMP", "k"]), before);
        assert_eq!(server.command::<i64>(&["DBSIZE"]), 1);
        assert_eq!(client.numbers("force_release", &[]), [1]);
    }
}

#[test]
fn a_release_succeeds_despite_corrupt_companion_keys() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let heavy = &PERMITS[1];
    for companion in 1..5 {
        for garbage in ["SET", "RPUSH"] {
            for script in ["release", "leave"] {
                server.command::<()>(&["FLUSHALL"]);
                assert_eq!(client.acquire(heavy)[0], 1);
                let key = client.keys[companion].clone();
                server.command::<u64>(&["DEL", &key]);
                server.command::<Value>(&[garbage, &key, "x"]);
                let value = heavy.value;
                assert_eq!(client.numbers(script, &[value]), [1], "{key} {garbage}");
                assert!(!client.exists(0), "{key} {garbage}");
            }
        }
    }
}

#[test]
fn corrupt_companion_keys_never_cause_a_partial_grant() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    for companion in 1..5 {
        for held in [false, true] {
            for (name, arguments) in calls("permit:b").into_iter().take(2) {
                server.command::<()>(&["FLUSHALL"]);
                if held {
                    assert_eq!(client.acquire(&PERMITS[0])[0], 1);
                }
                let key = client.keys[companion].clone();
                server.command::<u64>(&["DEL", &key]);
                server.command::<Value>(&["RPUSH", &key, "x"]);
                let answer = client.eval(name, &arguments);
                let is_in = client.members().contains(&"permit:b".to_owned());
                let is_granted = matches!(&answer, Ok(Value::Int(1)))
                    || matches!(&answer, Ok(Value::Array(items)) if items[0] == Value::Int(1));
                assert_eq!(is_in, is_granted, "{name}, {key}, {held}: {answer:?}");
                if is_in {
                    assert_eq!(client.weight("permit:b"), 1, "{name}, {key}");
                }
            }
        }
    }
}

#[test]
fn p8_an_invalid_counter_yields_no_token_for_a_shared_lock() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    for counter in [
        "9007199254740992",
        "9007199254740991",
        "10000000000000000",
        "99999999999999999999999",
        "inf",
        "nan",
        "-5",
        "1.5",
        "",
        "170000000000000x",
    ] {
        for value in ["permit:v", "reader:v"] {
            for (name, arguments) in calls(value) {
                let expected: &[i64] = match name {
                    "acquire" | "enqueue" => &[3, 0],
                    _ => continue,
                };
                server.command::<()>(&["FLUSHALL"]);
                server.command::<()>(&["SET", "{k}:fence", counter]);
                let answer = client.numbers(name, &arguments);
                assert_eq!(
                    answer, expected,
                    "unexpected reply from {name} for {value} with the counter {counter:?}"
                );
                assert_eq!(server.get("{k}:fence").as_deref(), Some(counter));
                assert_eq!(server.command::<i64>(&["DBSIZE"]), 1, "{name}");
            }
        }
    }
}

#[test]
fn an_acquire_fails_without_side_effects_when_redis_is_out_of_memory() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    for is_held in [false, true] {
        server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
        server.command::<()>(&["FLUSHALL"]);
        if is_held {
            assert_eq!(client.acquire(&PERMITS[0])[0], 1);
        }
        let before: i64 = server.command(&["DBSIZE"]);
        server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
        for (name, arguments) in calls("permit:v").into_iter().take(2) {
            let error = client
                .eval(name, &arguments)
                .expect_err(&format!("{name} should fail when Redis is out of memory"));
            assert!(error.to_string().contains("OOM"), "{name}: {error}");
            assert_eq!(server.command::<i64>(&["DBSIZE"]), before);
            assert_eq!(client.members().len(), usize::from(is_held));
        }
    }
}

#[test]
fn a_holders_scripts_still_work_when_redis_is_out_of_memory() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let [one, three, two] = &PERMITS;
    for (name, arguments) in calls(one.value).into_iter().skip(2) {
        server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
        server.command::<()>(&["FLUSHALL"]);
        assert_eq!(client.acquire(one)[0], 1);
        let waits = matches!(name, "release" | "leave" | "force_release");
        if waits {
            assert_eq!(client.acquire(three)[0], 1);
            assert_eq!(client.enqueue(&claim("permit:x", 1, 4))[0], 0);
            assert_eq!(client.enqueue(two)[0], 0);
        }
        server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
        let answer = client.eval(name, &arguments);
        assert!(answer.is_ok(), "{name}: {answer:?}");
        if waits {
            let all_is_free = name == "force_release";
            assert_eq!(client.weight(""), if all_is_free { 1 } else { 2 }, "{name}");
            assert!(client.members().contains(&"permit:x".to_owned()), "{name}");
            assert_eq!(client.queued().is_empty(), all_is_free, "{name}");
        }
    }
}

#[test]
fn releasing_a_long_lease_does_not_give_a_ttl_to_other_data_in_the_weights_key() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    server.command::<u64>(&["ZADD", "k", "9999999999999", "reader:v", "1", "reader:w"]);
    server.command::<u64>(&["EXPIRE", "k", "86400"]);
    server.command::<()>(&["SET", "{k}:lock-weights", "data"]);
    assert_eq!(client.numbers("leave", &["reader:v"]), [1]);
    assert_eq!(server.command::<i64>(&["PTTL", "{k}:lock-weights"]), -1);
}
