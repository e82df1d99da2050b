//! Dragonfly runs scripts in Lua 5.4 rather than 5.1, and passes scores and the time to them as
//! numbers. `common::lua` makes `math.min` and `math.max` as strict as Lua 5.4's in all script
//! tests. These tests cover the other differences, and only need Redis.

use std::fs;

use redis::{Connection, Value};
use testkit::Server;

use crate::common::lua::{source, strict, text, with_numeric_replies};
use crate::{script_replies, shared_scripts};

const KEYS: [&str; 5] = [
    "k",
    "{k}:fence",
    "{k}:lock-queue",
    "{k}:lock-waiters",
    "{k}:lock-weights",
];
const FLOOR: &str = "1790000000000000";
const TTL: &str = "600000";
const CHANNEL: &str = "redlease:c";
/// The functions that Lua 5.4 no longer has. Dragonfly defines `unpack` itself.
const REMOVED: &str = "gcinfo getfenv loadstring newproxy setfenv math.atan2 math.cosh math.frexp \
                       math.ldexp math.log10 math.mod math.pow math.sinh math.tanh string.gfind \
                       table.foreach table.foreachi table.getn table.maxn table.setn";

/// A script's name, keys and arguments.
type Call<'a> = (String, &'a [&'a str], Vec<&'a str>);

fn eval(connection: &mut Connection, code: &str, keys: &[&str], arguments: &[&str]) -> Value {
    let mut eval = redis::cmd("EVAL");
    eval.arg(code).arg(keys.len()).arg(keys).arg(arguments);
    let reply = eval.query(connection);
    reply.unwrap_or_else(|error| Value::SimpleString(error.to_string()))
}

/// Replaces the parts of a reply that depend on the time, but keeps their types.
fn without_times(reply: Value) -> Value {
    match reply {
        Value::Array(items) => Value::Array(items.into_iter().map(without_times).collect()),
        Value::Int(number) => Value::Int(number.min(100)),
        Value::BulkString(text) if text.first().is_some_and(u8::is_ascii_digit) => {
            Value::BulkString(b"a number".to_vec())
        }
        other => other,
    }
}

/// Makes each call on a free lock, and with `ours` as its holder, its waiter, or both in turn.
/// `enqueue` returns a heartbeat for a value.
fn assert_same_replies<'a>(
    calls: &[Call<'a>],
    [ours, theirs]: [&'a str; 2],
    enqueue: impl Fn(&'a str) -> Call<'a>,
) {
    let server = Server::start();
    let mut connection = server.client();
    for claims in [&[][..], &[ours], &[ours, theirs], &[theirs, ours]] {
        for (script, keys, arguments) in calls {
            let codes = [text(script), with_numeric_replies(&text(script))];
            let [with_strings, with_numbers] = codes.map(|code| {
                redis::cmd("FLUSHALL").exec(&mut connection).unwrap();
                for &value in claims {
                    let (script, keys, arguments) = enqueue(value);
                    let reply = eval(&mut connection, &text(&script), keys, &arguments);
                    assert!(matches!(reply, Value::Array(_)), "{script}: {reply:?}");
                }
                without_times(eval(&mut connection, &code, keys, arguments))
            });
            assert!(
                !matches!(with_strings, Value::SimpleString(_)),
                "{script} should succeed after {claims:?}: {with_strings:?}"
            );
            assert_eq!(with_numbers, with_strings, "{script} after {claims:?}");
        }
    }
}

#[test]
fn the_mutex_scripts_reply_the_same_if_scores_and_the_time_are_numbers() {
    let calls = script_replies::calls().into_iter();
    let calls = calls.chain([
        ("holder", &KEYS[..4], vec![]),
        (
            "enqueue",
            &KEYS[..4],
            vec!["x", FLOOR, "3000", TTL, "1", "1", CHANNEL, "9", "v", ""],
        ),
        ("force_release_owner", &KEYS[..4], vec!["", "label"]),
    ]);
    let calls = calls.map(|(script, keys, arguments)| (script.to_owned(), keys, arguments));
    assert_same_replies(&calls.collect::<Vec<_>>(), ["v", "w"], |value| {
        let arguments = vec![value, FLOOR, "3000", TTL, "1", "1", CHANNEL];
        ("enqueue".to_owned(), &KEYS[..4], arguments)
    });
}

#[test]
fn the_shared_scripts_reply_the_same_if_scores_and_the_time_are_numbers() {
    let (ours, later) = ("permit:v", "8000000000000000");
    let record = &format!("3000 {TTL} 1 1 3 4 {CHANNEL}");
    let calls = shared_scripts::calls(ours).into_iter().chain([
        ("holder", vec![ours]),
        ("watch", vec![]),
        (
            "heartbeats",
            vec![FLOOR, "", "", ours, record, "permit:w", record],
        ),
        (
            "enqueue",
            vec![
                "permit:x", FLOOR, "3000", TTL, "1", "1", "1", "4", CHANNEL, "60000000", ours,
                "permit:w",
            ],
        ),
        ("force_release_owner", vec!["", "label"]),
        (
            "commit",
            vec!["1", "0", "1", ours, "0", "1", "PING", "0", "9e15"],
        ),
        // The counter is older than both the connection and the restart, so it has to catch up.
        (
            "acquire",
            vec![ours, TTL, FLOOR, "1", "3", "4", later, later],
        ),
    ]);
    let calls = calls.map(|(script, arguments)| (format!("shared_{script}"), &KEYS[..], arguments));
    assert_same_replies(&calls.collect::<Vec<_>>(), [ours, "permit:w"], |value| {
        let arguments = vec![value, FLOOR, "3000", TTL, "1", "1", "3", "4", CHANNEL];
        ("shared_enqueue".to_owned(), &KEYS[..], arguments)
    });
}

#[test]
fn p8_the_largest_integer_is_refused_as_a_counter() {
    let server = Server::start();
    let largest = i64::MAX.to_string();
    server.command::<()>(&["SET", KEYS[1], &largest]);
    let arguments = ["v", TTL, FLOOR];
    let reply = eval(
        &mut server.client(),
        &text("acquire"),
        &KEYS[..4],
        &arguments,
    );
    assert_eq!(reply, Value::Array(vec![Value::Int(3), Value::Int(0)]));
    assert_eq!(server.get(KEYS[1]), Some(largest));
}

#[test]
fn the_test_wrappers_behave_like_dragonfly() {
    let server = Server::start();
    let run = |code: String| eval(&mut server.client(), &code, &KEYS[..1], &[]);
    for (code, error) in [
        ("math.min(1, '2')", "a string for math.min"),
        ("math.max('1', '2')", "a string for math.max"),
        ("math.max(9223372036854775807 + 1, 0)", "overflow"),
    ] {
        let reply = run(strict(code));
        assert!(format!("{reply:?}").contains(error), "{code}: {reply:?}");
    }
    server.command::<u64>(&["ZADD", "k", "1", "v"]);
    for number in [
        "redis.call('TIME')[1]",
        "redis.pcall('ZSCORE', 'k', 'v')",
        "redis.call('ZRANGE', 'k', '0', '0', 'WITHSCORES')[2]",
        "redis.call('ZPOPMIN', 'k')[2]",
    ] {
        let reply = run(with_numeric_replies(&format!("return type({number})")));
        assert_eq!(reply, Value::BulkString(b"number".to_vec()), "{number}");
    }
}

/// Returns every line of code in the scripts, for both mutexes and shared locks.
fn lines_of_code() -> Vec<String> {
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/lua")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut code = String::new();
    for name in names {
        if let Some(name) = name.strip_suffix(".lua") {
            code += &source(name);
            code += &source(&format!("shared_{}", name.trim_start_matches("shared_")));
        }
    }
    assert!(code.contains("math.floor("), "the scripts should be found");
    code.lines().map(str::to_owned).collect()
}

/// Returns the code before the parenthesis that is still open at the end of `code`.
fn before_open_parenthesis(code: &str) -> Option<&str> {
    let mut depth = 0;
    let (at, _) = code.char_indices().rfind(|&(_, letter)| {
        depth += i32::from(letter == ')') - i32::from(letter == '(');
        depth < 0
    })?;
    Some(&code[..at])
}

/// In Lua 5.4, a quotient is a float, which is sent as a double in a reply and is written as `2.0`
/// in a string. Lua 5.1 has only one type of number, so this can only be checked in the source.
#[test]
fn every_quotient_is_rounded_to_an_integer() {
    for line in lines_of_code() {
        for (at, _) in line.match_indices('/') {
            let caller = before_open_parenthesis(&line[..at]).unwrap_or_default();
            assert!(
                caller.ends_with("math.floor") || caller.ends_with("math.ceil"),
                "a division should be the argument of math.floor or math.ceil: {line}"
            );
        }
    }
}

#[test]
fn no_script_uses_a_function_that_only_lua_5_1_has() {
    for line in lines_of_code() {
        for word in line.split(|letter: char| !letter.is_alphanumeric() && letter != '.') {
            assert!(
                !REMOVED.split(' ').any(|removed| removed == word),
                "Lua 5.4 has no {word}: {line}"
            );
        }
    }
}
