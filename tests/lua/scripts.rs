//! Runs the mutex scripts on a real server, and compares fencing tokens, TTLs and foreign holders
//! against a model. The queue has its own model in `tests/models/`.

use std::cell::{Cell, RefCell};

use proptest::collection::vec;
use proptest::prelude::*;
use redis::{Commands, Connection, Value};
use testkit::Server;

use crate::common::lua::text;

/// The TTLs are far apart and much longer than a run, so the model does not need a clock.
const TTLS: [u64; 3] = [100_000, 400_000, 900_000];
const SLACK: u64 = 60_000;
const FENCE_TTL: u64 = 3_600_000;
/// Greater than 2^49, where Lua's `tostring` would round.
const FLOOR: u64 = 1_790_000_000_000_000;
const CHANNEL: &str = "redlease:c";

#[derive(Clone, Debug)]
enum Step {
    Acquire {
        value: u8,
        ttl: usize,
        floor: u64,
        fences: u64,
    },
    Adopt {
        value: u8,
        from: u8,
        ttl: usize,
        floor: u64,
    },
    Renew {
        value: u8,
        ttl: usize,
    },
    Release {
        value: u8,
    },
    ForceRelease,
    Holder,
    Check {
        value: u8,
    },
    /// Another library takes the lock, with or without a TTL.
    Foreign {
        ttl: Option<usize>,
    },
    /// An operator deletes the lock key, or Redis evicts it.
    LoseLock,
    LoseFence,
}

fn step() -> impl Strategy<Value = Step> {
    let value = 0..3_u8;
    let checked_value = value.clone();
    let ttl = 0..TTLS.len();
    prop_oneof![
        4 => (value.clone(), ttl.clone(), 0..5_u64, 1..20_u64).prop_map(
            |(value, ttl, floor, fences)| Step::Acquire { value, ttl, floor: FLOOR + floor, fences }
        ),
        3 => (value.clone(), value.clone(), ttl.clone(), 0..5_u64).prop_map(
            |(value, from, ttl, floor)| Step::Adopt { value, from, ttl, floor: FLOOR + floor }
        ),
        2 => (value.clone(), ttl.clone()).prop_map(|(value, ttl)| Step::Renew { value, ttl }),
        2 => value.prop_map(|value| Step::Release { value }),
        1 => Just(Step::ForceRelease),
        1 => Just(Step::Holder),
        1 => checked_value.prop_map(|value| Step::Check { value }),
        1 => proptest::option::of(ttl).prop_map(|ttl| Step::Foreign { ttl }),
        1 => Just(Step::LoseLock),
        1 => Just(Step::LoseFence),
    ]
}

/// The expected state of the lock key and its fencing counter.
#[derive(Debug, Default)]
struct Model {
    held: Option<(String, Option<u64>)>,
    fence: Option<u64>,
}

#[derive(Debug, PartialEq)]
enum Reply {
    Granted(u64),
    Held(Option<u64>),
    Number(i64),
    Holder(Option<(String, Option<u64>)>),
    None,
}

fn name(value: u8) -> String {
    format!("value-{value}")
}

impl Model {
    fn holds(&self, value: u8) -> bool {
        self.held
            .as_ref()
            .is_some_and(|(held, _)| *held == name(value))
    }

    /// The TTL is measured from a value's latest request, and is never shortened (P7).
    fn grant(&mut self, value: u8, ttl: u64) {
        let own = self.held.take().filter(|(held, _)| *held == name(value));
        let left = own.and_then(|(_, left)| left).unwrap_or(0);
        self.held = Some((name(value), Some(left.max(ttl))));
    }

    fn reserve(&mut self, floor: u64, fences: u64) -> Reply {
        let first = self.fence.map_or(floor, |last| floor.max(last + 1));
        self.fence = Some(first + fences - 1);
        Reply::Granted(first)
    }

    fn apply(&mut self, step: &Step) -> Reply {
        match *step {
            Step::Acquire {
                value,
                ttl,
                floor,
                fences,
            } => {
                if let Some((_, left)) = &self.held
                    && !self.holds(value)
                {
                    return Reply::Held(*left);
                }
                self.grant(value, TTLS[ttl]);
                self.reserve(floor, fences)
            }
            Step::Adopt {
                value,
                from,
                ttl,
                floor,
            } => {
                if !self.holds(value) && !self.holds(from) {
                    return Reply::Number(if self.held.is_some() { 0 } else { -1 });
                }
                self.grant(value, TTLS[ttl]);
                self.reserve(floor, 1)
            }
            Step::Renew { value, ttl } => match &mut self.held {
                None => Reply::Number(-1),
                Some((held, left)) if *held == name(value) => {
                    // A renewal never shortens the TTL (P7).
                    *left = Some(left.unwrap_or(0).max(TTLS[ttl]));
                    Reply::Number(1)
                }
                Some(_) => Reply::Number(0),
            },
            Step::Release { value } if self.holds(value) => {
                self.held = None;
                Reply::Number(1)
            }
            Step::Release { .. } => Reply::Number(0),
            Step::ForceRelease => Reply::Number(self.held.take().is_some().into()),
            Step::Holder => Reply::Holder(self.held.clone()),
            Step::Check { value } => Reply::Number(match &self.held {
                None => -2,
                Some((_, left)) if self.holds(value) => left.map_or(-1, |left| left as i64),
                Some(_) => -3,
            }),
            Step::Foreign { ttl } => {
                self.held = Some(("theirs".to_owned(), ttl.map(|ttl| TTLS[ttl])));
                Reply::None
            }
            Step::LoseLock => {
                self.held = None;
                Reply::None
            }
            Step::LoseFence => {
                self.fence = None;
                Reply::None
            }
        }
    }
}

struct Real<'a> {
    connection: &'a mut Connection,
    key: String,
    fence: String,
}

/// Returns the TTL that a key was given, based on a `PTTL` that is slightly below it.
fn original_ttl(pttl: i64) -> Option<u64> {
    let left = u64::try_from(pttl).ok()?;
    let set = TTLS.iter().chain([&FENCE_TTL]);
    let mut fitting = set.filter(|&&ttl| left <= ttl && left + SLACK > ttl);
    Some(*fitting.next().unwrap_or_else(|| {
        panic!("a PTTL of {left} ms matches none of the TTLs that the test sets")
    }))
}

impl Real<'_> {
    fn run(&mut self, script: &str, keys: &[&str], arguments: &[String]) -> Value {
        let mut eval = redis::cmd("EVAL");
        eval.arg(text(script))
            .arg(keys.len())
            .arg(keys)
            .arg(arguments);
        eval.query(self.connection).unwrap()
    }

    fn run_with_all_keys(&mut self, script: &str, arguments: &[String]) -> Value {
        let (key, fence) = (self.key.clone(), self.fence.clone());
        let queue = format!("{{{key}}}:lock-queue");
        let waiters = format!("{{{key}}}:lock-waiters");
        self.run(script, &[&key, &fence, &queue, &waiters], arguments)
    }

    fn number(&mut self, script: &str, arguments: &[String]) -> Reply {
        match self.run_with_all_keys(script, arguments) {
            Value::Int(number) => Reply::Number(number),
            other => panic!("{other:?}"),
        }
    }

    fn apply(&mut self, step: &Step) -> Reply {
        let (key, fence) = (self.key.clone(), self.fence.clone());
        match *step {
            Step::Acquire {
                value,
                ttl,
                floor,
                fences,
            } => {
                let numbers = [TTLS[ttl], floor, floor + fences - 1].map(|n| n.to_string());
                let numbers = if fences > 1 {
                    &numbers[..]
                } else {
                    &numbers[..2]
                };
                let arguments = [&[name(value)], numbers].concat();
                match self.run("acquire", &[&key, &fence], &arguments) {
                    Value::Int(1) => Reply::Granted(floor),
                    Value::Array(pair) => match pair[..] {
                        [Value::Int(1), Value::Int(fence)] => Reply::Granted(fence as u64),
                        [Value::Int(0), Value::Int(pttl)] => Reply::Held(original_ttl(pttl)),
                        ref other => panic!("{other:?}"),
                    },
                    other => panic!("{other:?}"),
                }
            }
            Step::Adopt {
                value,
                from,
                ttl,
                floor,
            } => {
                let (ttl, floor) = (TTLS[ttl].to_string(), floor.to_string());
                let arguments = [name(value), ttl, floor, name(from)];
                match redis::from_redis_value(self.run_with_all_keys("adopt", &arguments)).unwrap()
                {
                    (1, first) => Reply::Granted(first),
                    (number, 0) => Reply::Number(number),
                    other => panic!("{other:?}"),
                }
            }
            Step::Renew { value, ttl } => {
                self.number("renew", &[name(value), TTLS[ttl].to_string()])
            }
            Step::Release { value } => self.number("release", &[name(value)]),
            Step::ForceRelease => self.number("force_release", &[]),
            Step::Holder => Reply::Holder(match self.run_with_all_keys("holder", &[]) {
                Value::Array(items) => match &items[..] {
                    [_waiters] => None,
                    [_waiters, Value::BulkString(value), Value::Int(pttl), _since] => Some((
                        String::from_utf8(value.clone()).unwrap(),
                        original_ttl(*pttl),
                    )),
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            }),
            Step::Check { value } => match self.run("check", &[&key], &[name(value)]) {
                Value::Int(pttl @ 0..) => {
                    Reply::Number(original_ttl(pttl).map_or(-1, |set| set as i64))
                }
                Value::Int(number) => Reply::Number(number),
                other => panic!("{other:?}"),
            },
            Step::Foreign { ttl } => {
                let _: () = self.connection.set(&key, "theirs").unwrap();
                if let Some(ttl) = ttl {
                    let _: () = self.connection.pexpire(&key, TTLS[ttl] as i64).unwrap();
                }
                Reply::None
            }
            Step::LoseLock => {
                let _: () = self.connection.del(&key).unwrap();
                Reply::None
            }
            Step::LoseFence => {
                let _: () = self.connection.del(&fence).unwrap();
                Reply::None
            }
        }
    }

    fn assert_matches_model(&mut self, model: &Model) {
        let value: Option<String> = self.connection.get(&self.key).unwrap();
        let pttl: i64 = self.connection.pttl(&self.key).unwrap();
        assert_eq!(value.map(|value| (value, original_ttl(pttl))), model.held);
        // Compare as text, because a rounded value would look the same as a number.
        let fence: Option<String> = self.connection.get(&self.fence).unwrap();
        assert_eq!(fence, model.fence.map(|fence| fence.to_string()));
        if model.fence.is_some() {
            let pttl: i64 = self.connection.pttl(&self.fence).unwrap();
            assert_eq!(original_ttl(pttl), Some(FENCE_TTL));
        }
    }
}

#[test]
fn the_scripts_match_the_model() {
    let server = Server::start();
    let connection = RefCell::new(server.client());
    let number = Cell::new(0);
    // A failure can be reproduced from its seed. Persisting failures would need a file in the
    // repository.
    let config = ProptestConfig {
        cases: 150,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(steps in vec(step(), 1..30))| {
        number.set(number.get() + 1);
        let number = number.get();
        let mut model = Model::default();
        let mut real = Real {
            connection: &mut connection.borrow_mut(),
            key: format!("k{number}"),
            fence: format!("{{k{number}}}:fence"),
        };
        for step in &steps {
            let expected = model.apply(step);
            prop_assert_eq!(real.apply(step), expected, "{:?}", step);
            real.assert_matches_model(&model);
        }
    });
    assert!(number.get() >= 150);
}

/// This holds regardless of the clients' clocks.
#[test]
fn p8_the_counter_outlives_each_use_by_an_hour() {
    const KEYS: [&str; 4] = ["k", "{k}:fence", "{k}:lock-queue", "{k}:lock-waiters"];
    let server = Server::start();
    let mut connection = server.client();
    let ttl = TTLS[0].to_string();
    let alone: &[&str] = &["v", &ttl];
    for (script, arguments) in [("acquire", alone), ("batch", &["1", &ttl, "", "v"])] {
        for floor in [FLOOR, FLOOR + 1] {
            let mut acquire = redis::cmd("EVAL");
            acquire.arg(text(script)).arg(4).arg(&KEYS);
            acquire.arg(arguments).arg(floor);
            let () = acquire.query(&mut connection).unwrap();
            let left: i64 = connection.pttl("{k}:fence").unwrap();
            assert_eq!(original_ttl(left), Some(FENCE_TTL), "{script}");
            let () = connection.pexpire("{k}:fence", 600_000).unwrap();
            let () = connection.del("k").unwrap();
        }
        let () = connection.del("{k}:fence").unwrap();
    }
}

#[test]
fn p8_a_release_returns_only_its_own_reserved_tokens() {
    let server = Server::start();
    let mut connection = server.client();
    let mut counter_after = |counter: u64, back: &[u64]| -> u64 {
        let () = connection.set("k", "value-0").unwrap();
        let () = connection.set("{k}:fence", counter).unwrap();
        let mut release = redis::cmd("EVAL");
        release.arg(text("release")).arg(4);
        release.arg(&["k", "{k}:fence", "{k}:lock-queue", "{k}:lock-waiters"]);
        release.arg("value-0").arg(CHANNEL).arg(back);
        let freed: i64 = release.query(&mut connection).unwrap();
        assert_eq!(freed, 1);
        connection.get("{k}:fence").unwrap()
    };
    assert_eq!(counter_after(FLOOR + 50, &[]), FLOOR + 50);
    let back = [FLOOR + 10, FLOOR + 50];
    assert_eq!(counter_after(FLOOR + 50, &back), FLOOR + 10);
    // Another holder has reserved later tokens, which a delayed release must not take back.
    assert_eq!(counter_after(FLOOR + 60, &back), FLOOR + 60);
}

#[test]
fn the_retire_script_returns_reserved_tokens_and_leaves_the_queue() {
    const KEYS: [&str; 4] = ["k", "{k}:fence", "{k}:lock-queue", "{k}:lock-waiters"];
    let server = Server::start();
    let mut connection = server.client();
    let mut retire = |value: &str| -> i64 {
        let mut retire = redis::cmd("EVAL");
        retire.arg(text("retire")).arg(4).arg(&KEYS);
        retire.arg(value).arg(5_000);
        retire.arg(FLOOR + 10).arg(FLOOR + 50);
        retire.query(&mut connection).unwrap()
    };
    let mut client = server.client();
    for (value, pttl, fence, freed) in [
        ("value-0", 4_000..=5_000, FLOOR + 10, 1),
        // If the lock is not ours, only our own queue entry is removed.
        ("value-1", 50_000..=60_000, FLOOR + 50, 0),
    ] {
        let () = client.pset_ex("k", "value-0", 60_000).unwrap();
        let () = client.set(KEYS[1], FLOOR + 50).unwrap();
        for waiter in [value, "value-2"] {
            let () = client.zadd(KEYS[2], waiter, 1).unwrap();
            let () = client.hset(KEYS[3], waiter, "a record").unwrap();
        }
        // The script is idempotent.
        for _ in 0..2 {
            assert_eq!(retire(value), freed);
        }
        assert!(pttl.contains(&client.pttl("k").unwrap()));
        assert_eq!(client.get::<_, u64>(KEYS[1]).unwrap(), fence);
        assert_eq!(
            client.zrange::<_, Vec<String>>(KEYS[2], 0, -1).unwrap(),
            ["value-2"]
        );
        assert_eq!(
            client.hkeys::<_, Vec<String>>(KEYS[3]).unwrap(),
            ["value-2"]
        );
    }
}

#[test]
fn p13_the_check_scripts_fail_on_a_stale_replica() {
    let server = Server::start();
    let mut client = server.client();
    let check = |client: &mut Connection, key: &str| -> Result<i64, redis::RedisError> {
        let ask = |client: &mut Connection, script: &str| {
            let mut eval = redis::cmd("EVAL");
            eval.arg(text(script)).arg(1).arg(key).arg("ours");
            eval.query::<redis::Value>(client)
        };
        let alone = ask(client, "check");
        let together = ask(client, "check_many");
        assert_eq!(together.is_err(), alone.is_err(), "{key}");
        redis::from_redis_value(alone?).map_err(Into::into)
    };
    let () = client.set("lock", "ours").unwrap();
    let () = client.set("stolen", "theirs").unwrap();
    let () = client.hset("hash", "field", "theirs").unwrap();
    assert_eq!(check(&mut client, "lock").unwrap(), -1);
    assert_eq!(check(&mut client, "stolen").unwrap(), -3);
    assert_eq!(check(&mut client, "gone").unwrap(), -2);
    assert_eq!(check(&mut client, "hash").unwrap(), -3);
    // Make the server a replica of an unreachable master.
    let () = server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    for key in ["lock", "stolen", "gone", "hash"] {
        let error = check(&mut client, key).unwrap_err().to_string();
        assert!(error.contains("READONLY"), "{key}: {error}");
    }
}
