//! When a script passes a round Lua number to a command, Redis 7.2.0 to 7.2.4 format it with an
//! exponent. The scripts therefore only pass strings, which `common::lua` enforces in all script
//! tests. They must still parse stored values that have an exponent.

use std::time::Duration;

use redis::Value;
use testkit::*;

use crate::common::lua::{strict, text};
use crate::common::waiters::*;

/// A round number that is ahead of the clock, used as both the floor and the counter.
const ROUND: u64 = 8_798_224_200_000_000;
const KEYS: [&str; 5] = [
    "k",
    "{k}:fence",
    "{k}:lock-queue",
    "{k}:lock-waiters",
    "{k}:lock-weights",
];

fn eval(server: &Server, code: &str, keys: &[&str], arguments: &str) -> redis::RedisResult<Value> {
    let count = keys.len().to_string();
    let arguments: Vec<_> = arguments.split(',').collect();
    server.query(&[&["EVAL", code, &count], keys, &arguments].concat())
}

#[test]
fn the_test_wrapper_rejects_a_number_passed_to_a_command() {
    let server = Server::start();
    for call in ["call", "pcall"] {
        let code = strict(&format!("redis.{call}('PEXPIRE', 'k', 1)"));
        let error = eval(&server, &code, &[], "").unwrap_err();
        assert!(
            error.to_string().contains("a number for PEXPIRE"),
            "{error}"
        );
    }
}

/// Covers the scripts that the other script tests rarely or never call.
#[test]
fn no_script_passes_a_number_to_a_command() {
    let server = Server::start();
    let (floor, raised) = (ROUND.to_string(), (ROUND + 1).to_string());
    let steps = [
        ("probe", 1, "k,ZCARD,ZSCORE".to_owned()),
        ("acquire_all", 4, format!("100000000,{floor},1,v")),
        ("raise_all", 2, format!("{raised},v")),
        ("renew_many", 1, "v,1000".to_owned()),
        ("check_many", 1, "v".to_owned()),
        ("holder", 4, String::new()),
        ("watch", 1, String::new()),
        ("unwatch", 1, String::new()),
        ("batch", 4, "0,0,,v".to_owned()),
        ("batch", 4, format!("1,1000,,v,{raised}")),
        (
            "shared_acquire",
            5,
            format!("permit:v,100000000,{floor},1,100000001,200000000"),
        ),
        ("kind", 1, String::new()),
        ("shared_watch", 5, String::new()),
        ("shared_holder", 5, "permit:".to_owned()),
    ];
    for (script, keys, arguments) in steps {
        eval(&server, &text(script), &KEYS[..keys], &arguments)
            .unwrap_or_else(|error| panic!("{script} should succeed: {error}"));
    }
}

#[tokio::test]
async fn p8_a_round_token_and_a_round_ttl_are_written_in_digits() {
    let server = Server::start();
    let locker = connect(&server).await;
    let locks = [
        locker.mutex("k"),
        locker.all(["k", "l"]),
        locker.writer("k"),
    ];
    for lock in locks {
        server.command::<()>(&["SET", "{k}:fence", &(ROUND - 1).to_string()]);
        let guard = lock.lock().await.unwrap();
        assert_eq!(guard.fencing_token(), ROUND);
        assert_eq!(server.get("{k}:fence"), Some(ROUND.to_string()));
        guard.unlock().await.unwrap();
    }
    // The counter outlives a reader by 3,600 s.
    for seconds in [100_000, 96_400] {
        let lock = locker
            .reader(unique_key())
            .ttl(Duration::from_secs(seconds));
        let guard = lock.lock().await.unwrap();
        guard.renew().await.unwrap();
    }
}

#[tokio::test]
async fn a_weight_with_an_exponent_is_parsed_correctly() {
    let server = Server::start();
    let locker = connect(&server).await;
    let permits = |count| locker.permits("k", count, 100_000_003);
    let heavy = permits(100_000_001).lock().await.unwrap();
    server.command::<u64>(&["HSET", KEYS[4], heavy.value(), "1e+8", "", "1e+8"]);
    assert!(permits(3).try_lock().await.unwrap().is_none());
    assert!(permits(2).try_lock().await.unwrap().is_some());
    heavy.unlock().await.unwrap();
}
