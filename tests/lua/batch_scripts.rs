//! For each caller in a batch, a batch script must either reply as the individual script would, or
//! change nothing.

use redis::{Connection, Value};
use testkit::Server;

use crate::script_replies;

const FLOOR: &str = "1790000000000000";

/// States that the lock `k` may be in when the value `v` tries to acquire or release it.
const STATES: [(&str, &[&[&str]]); 14] = [
    ("nothing", &[]),
    ("ours", &[&["SET", "k", "v", "PX", "60000"]]),
    ("ours, for ever", &[&["SET", "k", "v"]]),
    ("another's", &[&["SET", "k", "w", "PX", "60000"]]),
    ("another's, for ever", &[&["SET", "k", "w"]]),
    ("a hash", &[&["HSET", "k", "a", "b"]]),
    (
        "a counter behind the clock",
        &[&["SET", "{k}:fence", "1780000000000000"]],
    ),
    ("a counter at the clock", &[&["SET", "{k}:fence", FLOOR]]),
    (
        "a counter ahead of the clock",
        &[&["SET", "{k}:fence", "1800000000000000"]],
    ),
    ("a short counter", &[&["SET", "{k}:fence", "17"]]),
    (
        "no number, for a while",
        &[&["SET", "{k}:fence", "170000000000000x", "PX", "60000"]],
    ),
    ("a hash for a counter", &[&["HSET", "{k}:fence", "a", "b"]]),
    (
        "ours, and others wait",
        &[
            &["SET", "k", "v", "PX", "60000"],
            &["ZADD", "{k}:lock-queue", "1", "w"],
        ],
    ),
    (
        "ours, and the counter is ours",
        &[
            &["SET", "k", "v", "PX", "60000"],
            &["SET", "{k}:fence", FLOOR],
            &["SET", "{k}:fence-owner", "v"],
        ],
    ),
];

fn keys(name: &str, more: &[&str]) -> Vec<String> {
    let companions = more.iter().map(|what| format!("{{{name}}}:{what}"));
    [name.to_owned()].into_iter().chain(companions).collect()
}

fn call(connection: &mut Connection, script: &str, keys: &[String], arguments: &[&str]) -> Value {
    let answer = script_replies::call(connection, script, keys, arguments);
    answer.unwrap_or_else(|error| Value::SimpleString(error.to_string()))
}

fn prepare(server: &Server, commands: &[&[&str]]) {
    server.command::<()>(&["FLUSHALL"]);
    for command in commands {
        server.command::<Value>(command);
    }
}

/// Returns the name and contents of each key that belongs to `k`, and whether it has a TTL.
fn contents(server: &Server) -> Vec<(String, Value, bool)> {
    let mut keys: Vec<String> = server.command(&["KEYS", "*k*"]);
    keys.sort();
    let dump = |key: String| {
        let dump = server.command(&["DUMP", &key]);
        let expires = server.command::<i64>(&["PTTL", &key]) > 0;
        (key, dump, expires)
    };
    keys.into_iter().map(dump).collect()
}

/// The suffixes of a lock's companion keys.
const COMPANIONS: &[&str] = &["fence", "lock-queue", "lock-waiters"];

/// Returns the keys of several locks, in the order that the scripts expect.
fn by_kind(names: &[&str], companions: &[&str]) -> Vec<String> {
    let locks: Vec<_> = names.iter().map(|name| keys(name, companions)).collect();
    let kinds = 0..=companions.len();
    let keys = kinds.flat_map(|kind| locks.iter().map(move |keys| keys[kind].clone()));
    keys.collect()
}

/// A script, its keys and its arguments.
type Call<'a> = (&'a str, Vec<String>, &'a [&'a str]);

/// Compares `alone`, a call for `k` only, with `together`, a batch for `k` and other locks. The
/// locks in `ours` start out holding the value `v`.
///
/// The other locks are in their normal state, so the batch must reply 1 for each of them. `which`
/// is the index of the reply for `k`.
fn compare(alone: Call<'_>, together: Call<'_>, ours: &[&str], which: usize) {
    let server = Server::start();
    let mut connection = server.client();
    for (state, commands) in STATES {
        prepare(&server, commands);
        let answer = call(&mut connection, alone.0, &alone.1, alone.2);
        let after = contents(&server);

        prepare(&server, commands);
        for name in ours {
            server.command::<()>(&["SET", name, "v"]);
        }
        let before = contents(&server);
        let mut answers = match call(&mut connection, together.0, &together.1, together.2) {
            Value::Array(answers) => answers,
            // If everything succeeded, the batch returns a single reply.
            answer => vec![answer; which + 1],
        };
        let answered = answers.remove(which);
        assert!(
            answers.iter().all(|answer| *answer == Value::Int(1)),
            "{state}: {answers:?}"
        );
        match answered {
            Value::Nil => {
                // A release must not be skipped, because nothing would resend it if its caller is
                // never polled again.
                assert_ne!(alone.0, "release", "{state}");
                assert_eq!(contents(&server), before, "{state}");
            }
            answered => {
                assert_eq!(normalized(&answered), normalized(&answer), "{state}");
                assert_eq!(contents(&server), after, "{state}");
            }
        }
    }
}

/// Formats a reply without the key's exact remaining TTL.
fn normalized(answer: &Value) -> String {
    match answer {
        Value::Array(items) => match &items[..] {
            [Value::Int(0), Value::Int(left), holder @ ..] if *left > 0 => {
                format!("held for a while by {holder:?}")
            }
            _ => format!("{items:?}"),
        },
        _ => format!("{answer:?}"),
    }
}

#[test]
fn p8_a_batched_acquire_behaves_like_a_single_one() {
    let member = [&["fence", "fence-owner"], &COMPANIONS[1..]].concat();
    for (script, companions) in [("acquire", COMPANIONS), ("acquire_member", &member)] {
        let alone = (script, keys("k", companions), &["v", "9000", FLOOR][..]);
        let mut keys = by_kind(&["a", "k", "b"], companions);
        keys.extend(by_kind(&["r"], COMPANIONS));
        let arguments = ["3", "9000", "", "v", FLOOR, "v", FLOOR, "v", FLOOR, "v"];
        compare(alone, ("batch", keys, &arguments), &["r"], 1);
    }
}

#[test]
fn p6_a_batched_release_behaves_like_a_single_one() {
    let alone = ("release", keys("k", COMPANIONS), &["v"][..]);
    let mut keys = by_kind(&["t"], COMPANIONS);
    keys.extend(by_kind(&["a", "k", "b"], COMPANIONS));
    let arguments = ["1", "9000", "", "v", FLOOR, "v", "v", "v"];
    compare(alone, ("batch", keys, &arguments), &["a", "b"], 2);

    // The comparison above also passes if both scripts delete another holder's key.
    let server = Server::start();
    prepare(&server, &[&["SET", "a", "v"], &["SET", "k", "w"]]);
    let keys = by_kind(&["a", "k"], COMPANIONS);
    call(
        &mut server.client(),
        "batch",
        &keys,
        &["0", "0", "", "v", "v"],
    );
    assert_eq!((server.get("a"), server.get("k")), (None, Some("w".into())));
}

#[test]
fn a_batch_releases_before_it_acquires() {
    let server = Server::start();
    prepare(&server, &[&["SET", "a", "old"]]);
    let keys = [by_kind(&["a"], COMPANIONS), by_kind(&["a"], COMPANIONS)].concat();
    let arguments = ["1", "9000", "", "new", FLOOR, "old"];
    let answer = call(&mut server.client(), "batch", &keys, &arguments);
    assert_eq!(answer, Value::Int(1));
    assert_eq!(server.get("a").as_deref(), Some("new"));

    // Repeat a release that has already run.
    let arguments = ["1", "9000", "", "newer", FLOOR, "old"];
    let Value::Array(replies) = call(&mut server.client(), "batch", &keys, &arguments) else {
        panic!("a batch with a repeated release should reply with an array of results");
    };
    assert_eq!(replies[1], Value::Int(0));
    assert_eq!(
        server.get("a").as_deref(),
        Some("new"),
        "P6: a repeated release must not remove the new holder's key"
    );
}

#[test]
fn p6_a_lock_that_is_released_twice_in_a_batch_does_not_affect_others() {
    let server = Server::start();
    prepare(&server, &[&["SET", "a", "v"], &["SET", "b", "v"]]);
    let keys = by_kind(&["a", "a", "b"], COMPANIONS);
    let arguments = ["0", "0", "", "v", "v", "v"];
    let answer = call(&mut server.client(), "batch", &keys, &arguments);
    assert_eq!(answer, Value::Int(1));
}

#[test]
fn p4_a_batched_check_behaves_like_a_single_one() {
    let server = Server::start();
    let mut connection = server.client();
    for (state, commands) in STATES {
        prepare(&server, commands);
        let keys = ["a", "k", "b"].map(str::to_owned);
        for name in ["a", "b"] {
            server.command::<()>(&["SET", name, "v", "PX", "60000"]);
        }
        let alone = call(&mut connection, "check", &keys[1..2], &["v"]);
        let together = call(&mut connection, "check_many", &keys, &["v"; 3]);
        let Value::Array(answers) = together else {
            panic!("{state}: {together:?}");
        };
        assert!(is_ours(&answers[0]) && is_ours(&answers[2]), "{state}");
        match is_ours(&alone) {
            true => assert!(is_ours(&answers[1]), "{state}"),
            false => assert_eq!(answers[1], alone, "{state}"),
        }
    }
}

/// Returns whether a check found that the lock is ours and has time remaining.
fn is_ours(answer: &Value) -> bool {
    matches!(answer, Value::Int(1..))
}

/// A replica's copy of a key may be stale.
#[test]
fn p13_a_batch_returns_no_results_on_a_replica() {
    let states = [["REPLICAOF", "127.0.0.1", "1"], ["REPLICAOF", "NO", "ONE"]];
    assert_batch_returns_no_results(&Server::start(), &states.each_ref().map(|words| &words[..]));
}

/// Another master may have replaced this one.
#[test]
fn p13_a_batch_returns_no_results_on_a_master_that_lost_its_replicas() {
    let Some(server) = Server::with_min_replicas_check() else {
        return;
    };
    let states = ["1", "0"].map(|count| ["CONFIG", "SET", "min-replicas-to-write", count]);
    assert_batch_returns_no_results(&server, &states.each_ref().map(|words| &words[..]));
}

/// Runs the batch script after the `disable` command and before the `enable` command.
fn assert_batch_returns_no_results(server: &Server, [disable, enable]: &[&[&str]; 2]) {
    let mut connection = server.client();
    for (state, commands) in STATES {
        prepare(server, commands);
        server.command::<()>(disable);
        for arguments in [&["1", "9000", "", "v", FLOOR][..], &["0", "0", "", "v"]] {
            let answer = call(&mut connection, "batch", &keys("k", COMPANIONS), arguments);
            assert_eq!(answer, Value::Array(vec![Value::Nil]), "{state}");
        }
        server.command::<()>(enable);
    }
}
