//! Tests for pipelines that Redis only runs while the lock is held: what they return, and which
//! ones are rejected.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Duration;

use redis::{FromRedisValue, Pipeline, RedisError, RedisResult, Value, pipe};
use redlease::{Error, LockGuard, Locker, blocking};
use testkit::*;

use crate::common::rules::*;
use crate::common::waiters::*;

/// Resets the server to a fixed set of keys of every type.
fn reset_sample_data(server: &Server) {
    server.command::<()>(&["FLUSHALL"]);
    for words in [
        &["SET", "text", "hello"][..],
        &["SET", "number", "41"],
        &["RPUSH", "list", "a", "b", "c"],
        &["HSET", "hash", "one", "1", "two", "2"],
        &["SADD", "set", "x", "y"],
        &["ZADD", "scores", "1.5", "a", "2.25", "b"],
        &["XADD", "stream", "1-1", "field", "value"],
    ] {
        server.command::<Value>(words);
    }
}

/// Asserts that a commit returns the same result as running the pipeline directly.
async fn assert_same_result<T: FromRedisValue + Debug + PartialEq>(
    locker: &Locker,
    on: &Server,
    p: &Pipeline,
) {
    reset_sample_data(on);
    let expected: RedisResult<T> = p.query(&mut on.client());
    reset_sample_data(on);
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let returned = guard.commit::<T>(p).await;
    match (expected, returned) {
        (Ok(expected), Ok(returned)) => assert_eq!(returned, expected, "{p:?}"),
        (Err(expected), Err(Error::Pipeline { source, .. })) => {
            let source = source.downcast_ref::<RedisError>();
            let source = source.expect("the source of `Error::Pipeline` should be a `RedisError`");
            assert_eq!(source.to_string(), expected.to_string(), "{p:?}");
        }
        (expected, returned) => panic!(
            "`commit` returned {returned:?}, but plain redis-rs returned {expected:?}: {p:?}"
        ),
    }
}

#[tokio::test]
async fn commit_returns_the_same_result_as_the_plain_pipeline() {
    type Scores = Vec<(String, f64)>;
    type Stream = Vec<(String, Vec<(String, String)>)>;
    let server = Server::start();
    for query in ["", "?protocol=resp2"] {
        let url = format!("{}{query}", bare(server.url()));
        let locker = &Locker::connect(url).await.unwrap();
        let at = &server;
        assert_same_result::<()>(locker, at, pipe().set("a", 1)).await;
        assert_same_result::<(i64,)>(locker, at, pipe().set("a", 1).ignore().incr("number", 1))
            .await;
        assert_same_result::<(String, i64)>(locker, at, pipe().set("a", 1).incr("number", 1)).await;
        assert_same_result::<(Option<String>, bool)>(locker, at, pipe().get("none").exists("text"))
            .await;
        let several = ["text", "none", "number"];
        assert_same_result::<(Vec<Option<String>>,)>(locker, at, pipe().mget(&several[..])).await;
        assert_same_result::<(BTreeMap<String, i64>,)>(locker, at, pipe().hgetall("hash")).await;
        assert_same_result::<(BTreeSet<String>, bool)>(
            locker,
            at,
            pipe().smembers("set").sismember("set", "x"),
        )
        .await;
        assert_same_result::<(f64, Scores)>(
            locker,
            at,
            pipe()
                .zscore("scores", "b")
                .zrange_withscores("scores", 0, -1),
        )
        .await;
        assert_same_result::<(Stream,)>(
            locker,
            at,
            pipe().cmd("XRANGE").arg("stream").arg("-").arg("+"),
        )
        .await;
        assert_same_result::<(Vec<i64>,)>(locker, at, pipe().del("text").del("none").atomic())
            .await;
        assert_same_result::<Vec<i64>>(locker, at, pipe().del("text").del("none").atomic()).await;
        // If one command fails, the others still run. This holds whether or not the command is
        // ignored, and with `ignore_errors`.
        let failing = || {
            let mut pipe = pipe();
            pipe.set("a", 1).ignore().incr("text", 1).ignore();
            pipe.llen("hash").incr("number", 1);
            pipe
        };
        assert_same_result::<(i64, i64)>(locker, at, &failing()).await;
        assert_eq!(server.get("number").as_deref(), Some("42"));
        assert_same_result::<(i64, i64)>(locker, at, failing().atomic()).await;
        let each = failing().ignore_errors().clone();
        assert_same_result::<Vec<RedisResult<i64>>>(locker, at, &each).await;
        // The reply has the wrong type.
        assert_same_result::<(i64,)>(locker, at, pipe().get("text")).await;
    }
}

#[tokio::test]
async fn keys_and_values_are_binary_safe() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let bytes: Vec<u8> = (0..=255).chain([0, 13, 10]).collect();
    let (got, none): (Vec<u8>, Vec<u8>) = guard
        .commit(
            pipe()
                .hset(&bytes, &bytes, &bytes)
                .ignore()
                .hget(&bytes, &bytes)
                .set("empty", "")
                .ignore()
                .get("empty"),
        )
        .await
        .unwrap();
    assert_eq!((got, none), (bytes, Vec::new()));
}

#[tokio::test]
async fn a_number_that_lua_would_round_is_not_returned_as_an_integer() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let largest = (1_i64 << 53) - 1;
    let set = |n: i64| pipe().set("n", n).ignore().clone();
    let exact: (i64,) = guard.commit(set(largest - 1).incr("n", 1)).await.unwrap();
    assert_eq!(exact, (largest,));
    let rounded = guard.commit::<(i64,)>(set(largest + 1).incr("n", 1)).await;
    assert_matches!(rounded, Err(Error::Pipeline { .. }));
    assert_eq!(
        server.get("n"),
        Some((largest + 2).to_string()),
        "the pipeline should have run despite the error"
    );
    let (float,): (f64,) = guard.commit(pipe().incr("n", 1)).await.unwrap();
    assert_eq!(float, largest as f64 + 3.0);
    guard
        .commit::<()>(pipe().incr("n", 1).ignore())
        .await
        .unwrap();
}

#[tokio::test]
async fn a_large_pipeline_runs_in_one_commit() {
    const COMMANDS: usize = 20_000;
    let server = Server::start();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let mut many = pipe();
    for _ in 0..COMMANDS {
        many.incr("n", 1);
    }
    let counts: Vec<usize> = guard.commit(&many).await.unwrap();
    assert!(counts.into_iter().eq(1..=COMMANDS));
    let members: Vec<usize> = (0..7_898).collect();
    let (added, megabytes): (usize, usize) = guard
        .commit(
            pipe()
                .sadd("members", &members)
                .append("long", vec![b'x'; 8 << 20]),
        )
        .await
        .unwrap();
    assert_eq!((added, megabytes), (members.len(), 8 << 20));
}

/// Returns the reason why an invalid pipeline is rejected before any of it runs.
async fn problem(guard: &LockGuard, pipeline: &Pipeline) -> String {
    match guard.commit::<()>(pipeline).await {
        Err(Error::Invalid { key, problem, .. }) => {
            assert_eq!(key.as_deref(), Some(guard.key()));
            problem
        }
        other => panic!("{other:?}: {pipeline:?}"),
    }
}

#[tokio::test]
async fn nothing_runs_if_the_pipeline_has_an_invalid_command() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let begun = || pipe().set("a", 1).set("b", 2).clone();
    let members: Vec<usize> = (0..8_000).collect();
    for (pipeline, words) in [
        (
            begun().cmd("SETT").arg("c").arg(3),
            "command 3 of the pipeline (SETT)",
        ),
        (begun().cmd("SET").arg("c"), "number of arguments"),
        (begun().sadd("set", members), "8002 words"),
        (begun().add_command(redis::Cmd::new()), "empty"),
    ] {
        let problem = problem(&guard, pipeline).await;
        assert!(problem.contains(words), "{problem}");
        assert!(!server.exists("a"), "{problem}");
    }
    assert!(!guard.is_lost());
}

#[tokio::test]
async fn nothing_runs_if_the_pipeline_writes_a_key_of_its_lock() {
    let server = Server::start();
    for lock in each_kind(&connect(&server).await) {
        let guard = lock.lock().await.unwrap();
        let key = guard.keys().last().unwrap();
        let counter = format!("{{{key}}}:fence");
        for words in [
            &["SET", key, "settled"][..],
            &["persist", key],
            &["DEL", "other", key],
            &["RENAME", "written", key],
            &["SET", &counter, "0"],
        ] {
            let mut pipeline = pipe();
            pipeline.set("written", 1).cmd(words[0]).arg(&words[1..]);
            let problem = problem(&guard, &pipeline).await;
            assert!(problem.contains("command 2 of"), "{problem}");
            assert!(problem.contains("belongs to the lock itself"), "{problem}");
            assert!(!server.exists("written"));
        }

        let mut pipeline = pipe();
        pipeline.rpush("done", key).ignore();
        pipeline.publish(key, "done").ignore().cmd("pttl").arg(key);
        let (ttl,): (i64,) = guard.commit(&pipeline).await.unwrap();
        assert!(ttl > 0);
        guard.unlock().await.unwrap();
    }
}

#[tokio::test]
async fn nothing_runs_if_the_server_is_out_of_memory() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    server.command::<()>(&["SET", "old", "1"]);
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "1"]);
    let refused = guard.commit::<()>(pipe().del("old").set("new", 1)).await;
    let Err(Error::Unavailable { source, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert!(source.to_string().contains("OOM"), "{source}");
    assert!(server.exists("old") && !server.exists("new"));
    server.command::<()>(&["CONFIG", "SET", "maxmemory", "0"]);
    guard
        .commit::<()>(pipe().del("old").set("new", 1))
        .await
        .unwrap();
    assert!(!server.exists("old") && server.exists("new"));
}

/// Returns the documented rule, plus the permissions that a pipeline needs to increment a counter.
fn rule_with(heading: &str) -> Vec<String> {
    let more = ["+incrby", "~{lock:invoice:42}:count"].map(str::to_owned);
    // Not every server has these commands, and they are never required.
    let is_optional = |word: &String| ["+ssubscribe", "+spublish"].contains(&&**word);
    let mut rule = rule(heading);
    rule.retain(|word| !is_optional(word));
    rule.extend(more);
    rule
}

#[tokio::test]
async fn a_commit_needs_the_permissions_that_its_pipeline_needs() {
    const COUNT: &str = "{lock:invoice:42}:count";
    let server = Server::start();
    set_acl_rule(&server, &rule_with("One server"), "");
    let locker = Locker::connect(url_of_ann(&server)).await.unwrap();
    let guard = locker.mutex(KEY).lock().await.unwrap();
    guard.commit::<()>(pipe().incr(COUNT, 1)).await.unwrap();
    for forbidden in [
        pipe().incr(COUNT, 1).decr(COUNT, 1),
        pipe().incr(COUNT, 1).get("other"),
    ] {
        let outcome = guard.commit::<()>(forbidden).await;
        if is_before_redis_7(&server) {
            assert_matches!(outcome, Err(Error::Pipeline { .. }));
            server.command::<()>(&["SET", COUNT, "1"]);
            continue;
        }
        let Err(Error::Refused { source, .. }) = outcome else {
            panic!("{outcome:?}");
        };
        assert!(
            source.to_string().contains("command 2 of the pipeline"),
            "{source}"
        );
        assert_eq!(
            server.get(COUNT).as_deref(),
            Some("1"),
            "no command of a refused pipeline may run"
        );
    }
}

#[tokio::test]
async fn a_commit_on_a_cluster_needs_permission_for_command_getkeys() {
    let cluster = Cluster::three_masters();
    let server = &cluster.nodes[cluster.master_of(KEY)];
    let mut words = rule_with("A server of a cluster");
    words.extend(additions("Commits"));
    for node in &cluster.nodes {
        set_acl_rule(node, &words, "");
    }
    let locker = Locker::cluster([url_of_ann(server)]).await.unwrap();
    let guard = locker.mutex(KEY).lock().await.unwrap();
    let mut count = pipe();
    count.incr("{lock:invoice:42}:count", 1);
    guard.commit::<()>(&count).await.unwrap();
    set_acl_rule(server, &words, "+command|getkeys");
    let refused = guard.commit::<()>(&count).await;
    let Err(Error::Refused { source, .. }) = refused else {
        panic!("{refused:?}");
    };
    assert!(source.to_string().contains("COMMAND GETKEYS"), "{source}");
}

#[tokio::test]
async fn a_commit_cannot_change_the_state_of_the_connection() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard
        .commit::<()>(pipe().cmd("SELECT").arg(3).set("a", 1))
        .await
        .unwrap();
    for command in ["MULTI", "UNWATCH", "RESET", "QUIT"] {
        let refused = guard.commit::<()>(pipe().cmd(command)).await;
        assert!(
            matches!(refused, Err(Error::Pipeline { .. })),
            "{command}: {refused:?}"
        );
    }
    let next = locker.mutex(unique_key()).lock().await.unwrap();
    assert!(
        server.exists(next.key()),
        "a SELECT in a commit must not move later locks to another database"
    );
}

#[tokio::test]
async fn a_commit_is_one_request() {
    let server = Server::start();
    let locker = connect(&server).await;
    // Permits are not checked, and the first renewal is a long way off.
    let permit = locker.permit(unique_key(), 1).ttl(TTL);
    let guard = permit.lock().await.unwrap();
    guard.commit::<()>(&pipe()).await.unwrap();
    let requests = || scripts(&server) + server.calls("ping");
    let before = requests();
    for _ in 0..5 {
        guard.commit::<()>(pipe().incr("n", 1)).await.unwrap();
    }
    assert_eq!(requests() - before, 5);
}

#[tokio::test]
async fn a_commit_on_a_cluster_only_accepts_keys_in_the_slot_of_the_lock() {
    let cluster = Cluster::three_masters();
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    let lock = cluster.key_at(0);
    let node = &cluster.nodes[0];
    let guard = locker.mutex(&lock).lock().await.unwrap();
    let state = format!("{{{lock}}}:state");
    let binary = [format!("{{{lock}}}").as_bytes(), &[0xff, 0]].concat();
    let (old, length): (Option<String>, usize) = guard
        .commit(
            pipe()
                .getset(&state, "settled")
                .set(&binary, "x")
                .ignore()
                .rename(&binary, format!("{{{lock}}}:renamed"))
                .ignore()
                .publish("news", "settled")
                .ignore()
                .strlen(&state),
        )
        .await
        .unwrap();
    assert_eq!((old, length), (None, 7));
    assert!(node.exists(&format!("{{{lock}}}:renamed")));

    // Try a key on the same server, and a key on another server.
    let slots = cluster.slots_of(0);
    for other in [key_in(slots[1]), cluster.key_at(1)] {
        let counted = format!("{{{lock}}}:counted");
        let problem = problem(&guard, pipe().incr(&counted, 1).set(&other, 1)).await;
        assert!(problem.contains(&format!("{other:?}")), "{problem}");
        assert!(problem.contains(&format!("{{{lock}}}")), "{problem}");
        assert!(!node.exists(&counted), "{problem}");
    }

    let tagged = ["a", "b"].map(|name| format!("{{{lock}}}{name}"));
    let guard = locker.all(&tagged).lock().await.unwrap();
    guard
        .commit::<()>(pipe().set(&state, "by both"))
        .await
        .unwrap();
    assert_eq!(node.get(&state).as_deref(), Some("by both"));
    let apart = [cluster.key_at(1), cluster.key_at(2)];
    let guard = locker.all(apart).lock().await.unwrap();
    let problem = problem(&guard, &pipe()).await;
    assert!(problem.contains("several slots"), "{problem}");
}

#[tokio::test]
async fn a_commit_follows_a_slot_that_moves() {
    let cluster = Cluster::three_masters();
    let locker = Locker::cluster(cluster.urls()).await.unwrap();
    let lock = cluster.key_at(0);
    let guard = locker.mutex(&lock).ttl(TTL).lock().await.unwrap();
    let count = format!("{{{lock}}}:count");
    for to in [1, 2, 0] {
        guard.commit::<()>(pipe().incr(&count, 1)).await.unwrap();
        cluster.move_slot(slot_of(&lock), to).run();
    }
    let (counted,): (u64,) = guard.commit(pipe().incr(&count, 1)).await.unwrap();
    assert_eq!(counted, 4);
}

#[tokio::test]
async fn a_commit_waits_for_a_slot_that_is_moving() {
    let cluster = Cluster::three_masters();
    let builder = Locker::builder().command_timeout(DEADLINE);
    let locker = builder.cluster(cluster.urls()).await.unwrap();
    let lock = cluster.key_at(0);
    let guard = locker.mutex(&lock).ttl(4 * DEADLINE).lock().await.unwrap();
    let (old, new) = (format!("{{{lock}}}:old"), format!("{{{lock}}}:new"));
    guard.commit::<()>(pipe().set(&old, 1)).await.unwrap();
    // Until the keys have moved, the old master rejects any request that touches a key it does not
    // have.
    let slot = cluster.move_slot(slot_of(&lock), 1);
    slot.import();
    slot.migrate();
    let mut pipeline = pipe();
    pipeline.del(&old).incr(&old, 5).incr(&new, 1);
    let mut commit = Box::pin(guard.commit::<(u64, u64, u64)>(&pipeline));
    let early = tokio::time::timeout(Duration::from_millis(200), &mut commit).await;
    assert!(early.is_err(), "{early:?}");
    slot.move_keys();
    slot.assign();
    assert_eq!(commit.await.unwrap(), (1, 5, 1));
}

#[tokio::test]
async fn commit_is_rejected_on_a_quorum_and_in_memory() {
    let servers = Servers::start(3);
    let quorum = Locker::quorum(servers.urls()).await.unwrap();
    for (locker, words) in [
        (quorum, "a quorum has no single server"),
        (Locker::in_memory(), "locks in memory"),
    ] {
        let guard = locker.mutex(unique_key()).lock().await.unwrap();
        let problem = problem(&guard, pipe().set("a", 1)).await;
        assert!(problem.contains(words), "{problem}");
    }
}

#[test]
fn commit_works_in_the_blocking_api() {
    let server = Server::start();
    let locker = blocking::Locker::connect(server.url()).unwrap();
    let lock = locker.mutex(unique_key());
    let guard = lock.lock().unwrap();
    let mut count = pipe();
    count.set("a", 1).ignore().incr("a", 1);
    assert_eq!(guard.commit::<(i64,)>(&count).unwrap(), (2,));
    server.command::<()>(&["SET", "a", "x"]);
    assert!(lock.force_release().unwrap());
    let lost = guard.commit::<(i64,)>(&count);
    assert_matches!(lost, Err(Error::Lost(_)));
    assert_eq!(server.get("a").as_deref(), Some("x"));
}

#[tokio::test]
async fn a_pipeline_that_calls_a_script_is_refused_before_anything_runs() {
    let server = Server::start();
    let locker = connect(&server).await;
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    server.command::<()>(&["SET", "data", "precious"]);
    for name in [
        "EVAL",
        "eval",
        "EVALSHA",
        "EVAL_RO",
        "EVALSHA_RO",
        "FCALL",
        "FCALL_RO",
    ] {
        let mut pipeline = pipe();
        pipeline.del("data").cmd(name).arg("return 1").arg(0);
        let error = guard.commit::<()>(&pipeline).await.unwrap_err();
        assert_matches!(error, Error::Invalid { .. });
        assert!(error.to_string().contains("calls a script"), "{error}");
        assert!(server.exists("data"), "{name}");
    }
}
