//! The scripts for shared locks on a real server. These tests cover what the queue model in
//! `tests/models/` does not: adopted leases, leftovers from other holders, and more entries than a
//! single call reads.

mod refusals;

use redis::{Connection, RedisError, Value};
use testkit::Server;

use crate::common::lua::text;

const FLOOR: &str = "1790000000000000";
const CHANNEL: &str = "redlease:c";
const ALL: u64 = 1 << 40;
/// Much longer than any test takes.
const TTL: &str = "600000";

struct Client {
    connection: Connection,
    keys: [String; 5],
}

type Reply = Result<Value, RedisError>;

impl Client {
    fn new(server: &Server, key: &str) -> Self {
        let companion = |what: &str| format!("{{{key}}}:{what}");
        Self {
            connection: server.client(),
            keys: [
                key.to_owned(),
                companion("fence"),
                companion("lock-queue"),
                companion("lock-waiters"),
                companion("lock-weights"),
            ],
        }
    }

    fn eval(&mut self, script: &str, arguments: &[&str]) -> Reply {
        self.run(&text(&format!("shared_{script}")), arguments)
    }

    fn run(&mut self, code: &str, arguments: &[&str]) -> Reply {
        let mut eval = redis::cmd("EVAL");
        eval.arg(code).arg(5).arg(&self.keys).arg(arguments);
        eval.query(&mut self.connection)
    }

    fn command<T: redis::FromRedisValue>(&mut self, words: &[&str]) -> T {
        let mut command = redis::cmd(words[0]);
        command.arg(&words[1..]);
        command.query(&mut self.connection).unwrap()
    }

    fn numbers(&mut self, script: &str, arguments: &[&str]) -> Vec<i64> {
        let answer = self.eval(script, arguments).unwrap();
        match answer {
            Value::Int(number) => vec![number],
            other => redis::from_redis_value(other).expect("the script should reply with integers"),
        }
    }

    fn acquire(&mut self, claim: &Claim) -> Vec<i64> {
        let (weight, limit) = (claim.weight.to_string(), claim.limit.to_string());
        let arguments = [claim.value, TTL, FLOOR, "1", &weight, &limit];
        self.numbers("acquire", &arguments)
    }

    fn enqueue(&mut self, claim: &Claim) -> Vec<i64> {
        let (weight, limit) = (claim.weight.to_string(), claim.limit.to_string());
        let arguments = [
            claim.value,
            FLOOR,
            "3000",
            TTL,
            "1",
            "7",
            &weight,
            &limit,
            CHANNEL,
        ];
        self.numbers("enqueue", &arguments)
    }

    /// Queues readers whose last heartbeat is in the future, so that they keep their places.
    fn queue_readers(&mut self, count: usize) {
        let fill = "local beat = string.format('%.0f', (redis.call('TIME')[1] + 600) * 1000) \
                    for i = 1, ARGV[1] do redis.call('ZADD', KEYS[3], i, 'reader:' .. i) \
                    redis.call('HSET', KEYS[4], 'reader:' .. i, beat .. ' ' .. ARGV[2]) end";
        let record = format!("3000 {TTL} 1 7 1 {ALL} {CHANNEL}");
        self.run(fill, &[&count.to_string(), &record]).unwrap();
    }

    fn members(&mut self) -> Vec<String> {
        let key = self.keys[0].clone();
        self.command(&["ZRANGE", &key, "0", "-1"])
    }

    fn queued(&mut self) -> Vec<String> {
        let key = self.keys[2].clone();
        self.command(&["ZRANGE", &key, "0", "-1"])
    }

    fn weight(&mut self, field: &str) -> u64 {
        let key = self.keys[4].clone();
        self.command::<Option<u64>>(&["HGET", &key, field])
            .unwrap_or(0)
    }

    fn counter(&mut self) -> i64 {
        let key = self.keys[1].clone();
        self.command::<Option<i64>>(&["GET", &key]).unwrap_or(0)
    }

    fn exists(&mut self, key: usize) -> bool {
        let key = self.keys[key].clone();
        self.command(&["EXISTS", &key])
    }
}

struct Claim {
    value: &'static str,
    weight: u64,
    limit: u64,
}

const fn claim(value: &'static str, weight: u64, limit: u64) -> Claim {
    Claim {
        value,
        weight,
        limit,
    }
}

const READER: Claim = claim("reader:a", 1, ALL);
const WRITER: Claim = claim("writer:a", ALL, ALL);
/// Claims for one, three and two permits, with a limit of four.
const PERMITS: [Claim; 3] = [
    claim("permit:a", 1, 4),
    claim("permit:b", 3, 4),
    claim("permit:c", 2, 4),
];

/// Returns each script with the arguments to call it with for `value`.
pub(crate) fn calls(value: &str) -> Vec<(&'static str, Vec<&str>)> {
    vec![
        ("acquire", vec![value, TTL, FLOOR, "1", "2", "4"]),
        (
            "enqueue",
            vec![value, FLOOR, "3000", TTL, "1", "1", "2", "4", CHANNEL],
        ),
        ("force_release", vec![]),
        ("keep", vec![value, CHANNEL, "", "", FLOOR, TTL, "1"]),
        ("downgrade", vec![value, CHANNEL, "", "", TTL]),
        ("adopt", vec![value, TTL, FLOOR, "permit:w"]),
        ("leave", vec![value]),
        ("check", vec![value]),
        ("release", vec![value, CHANNEL]),
        ("renew", vec![value, TTL]),
        ("retire", vec![value, TTL]),
    ]
}

#[test]
fn an_adopted_lease_keeps_its_weight_and_is_counted_once() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let [one, three, _] = &PERMITS;
    for holder in [one, three] {
        assert_eq!(client.acquire(holder)[0], 1);
    }
    let before = client.counter();
    let adopt = ["permit:x", TTL, FLOOR, three.value];
    // Adopting is idempotent, except that each call issues a new fencing token.
    for round in 1..=2 {
        assert_eq!(client.numbers("adopt", &adopt), [1, before + round]);
        assert_eq!(client.members(), [one.value, "permit:x"]);
        let weights = ["permit:x", "", three.value].map(|value| client.weight(value));
        assert_eq!(weights, [2, 2, 0]);
    }
    let again = ["permit:y", TTL, FLOOR, three.value];
    assert_eq!(client.numbers("adopt", &again), [-1, 0]);
    assert_eq!(client.numbers("release", &["permit:x"]), [1]);
    assert_eq!(client.weight(""), 0);
    assert_eq!(client.acquire(three)[0], 1);
}

#[test]
fn a_writers_lease_can_be_adopted_as_a_reader() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let writer = &WRITER;
    for was_downgraded in [true, false] {
        server.command::<()>(&["FLUSHALL"]);
        assert_eq!(client.acquire(writer)[0], 1);
        let number = client.counter();
        if was_downgraded {
            let downgrade = [writer.value, CHANNEL, "", "", TTL];
            assert_eq!(client.numbers("downgrade", &downgrade), [1]);
        }
        let adopt = ["reader:x", TTL, FLOOR, writer.value];
        // The reader gets the last writer's token, or a new one if the lease had not been
        // downgraded.
        let expected = number + i64::from(!was_downgraded);
        assert_eq!(client.numbers("adopt", &adopt), [1, expected]);
        assert_eq!(client.weight(""), 0);
        assert_eq!(client.acquire(&READER), [1, expected]);
    }
}

#[test]
fn a_weight_without_a_holder_is_ignored() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let [one, three, _] = &PERMITS;
    for take in [Client::acquire, Client::enqueue] {
        server.command::<()>(&["FLUSHALL"]);
        server.command::<u64>(&["HSET", "{k}:lock-weights", "permit:gone", "3", "", "3"]);
        assert_eq!(take(&mut client, one)[0], 1);
        assert!(!client.exists(4));
        assert_eq!(take(&mut client, three)[0], 1);
        assert_eq!(client.weight(""), 2);
    }
}

#[test]
fn an_expired_lease_is_not_renewed_and_its_weight_is_removed_once() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let [one, three, two] = &PERMITS;
    assert_eq!(client.acquire(three)[0], 1);
    assert_eq!(client.acquire(one)[0], 1);
    assert_eq!(client.acquire(two)[0], 0);
    server.command::<u64>(&["ZADD", "k", "1", three.value]);
    assert_eq!(client.numbers("renew", &[three.value, TTL]), [-1]);
    assert_eq!(client.acquire(two)[0], 1);
    assert_eq!(client.weight(""), 1);
    assert_eq!(client.numbers("release", &[three.value]), [0]);
    assert_eq!(
        client.weight(""),
        1,
        "the expired holder's weight must only be subtracted once"
    );
}

#[test]
fn p9_one_call_removes_a_bounded_number_of_expired_holders_and_waiters() {
    const MANY: u64 = 5_000;
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let fill = "for i = 1, ARGV[1] do redis.call('ZADD', KEYS[1], i, 'permit:' .. i) end \
                for i = 1, ARGV[1] do redis.call('ZADD', KEYS[3], i, 'permit:w' .. i) \
                redis.call('HSET', KEYS[4], 'permit:w' .. i, '1 400 1000 1 1 1 1 redlease:c') end";
    client.run(fill, &[&MANY.to_string()]).unwrap();
    let mut calls = 0;
    // Retry in a loop, like a waiter that is told to ask again immediately.
    loop {
        let answer = client.enqueue(&PERMITS[1]);
        calls += 1;
        if answer[0] > 0 {
            break;
        }
        assert_eq!(answer[..3], [0, 1, 0]);
        assert!(calls < 20, "the waiter should get the lock within 20 calls");
    }
    assert!(calls >= 4, "{calls}");
    assert_eq!(client.members(), [PERMITS[1].value]);
}

#[test]
fn one_release_admits_more_readers_than_one_read_of_the_queue_returns() {
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    let writer = &WRITER;
    assert_eq!(client.acquire(writer)[0], 1);
    client.queue_readers(100);
    assert_eq!(client.numbers("release", &[writer.value, CHANNEL]), [1]);
    assert_eq!(client.members().len(), 100);
    assert!(client.queued().is_empty() && !client.exists(3) && !client.exists(4));
}

#[test]
fn p11_a_heartbeat_admits_the_readers_that_one_release_has_left_waiting() {
    const READERS: usize = 1_100;
    let server = Server::start();
    let mut client = Client::new(&server, "k");
    assert_eq!(client.acquire(&WRITER)[0], 1);
    client.queue_readers(READERS);
    assert_eq!(client.numbers("release", &[WRITER.value, CHANNEL]), [1]);
    let admitted = client.members().len();
    assert!(
        (900..=1_000).contains(&admitted),
        "a release should admit about a thousand readers, but admitted {admitted}"
    );
    client.enqueue(&claim("reader:1100", 1, ALL));
    assert_eq!(client.members().len(), READERS);
}
