//! The steps on a real server.

#[path = "../../../../src/backend/redis/script/text.rs"]
mod lua;

use std::collections::BTreeSet;
use std::time::SystemTime;

use redis::{Cmd, Connection, FromRedisValue, PubSub, RedisResult, Value};

use super::{
    Answer, CHANNEL, Demand, Message, Name, Number, RETIRED, Run, State, Step, TICK, Tick,
};

const END: &str = "end";

/// Moves all moments into the past by ARGV[1] ms.
const ADVANCE: &str = "
local by = tonumber(ARGV[1])
local function number(n) return string.format('%.0f', n) end
if redis.call('TYPE', KEYS[1]).ok == 'zset' then
  for _, value in ipairs(redis.call('ZRANGE', KEYS[1], 0, -1)) do
    redis.call('ZINCRBY', KEYS[1], number(-by), value)
  end
end
local records = redis.call('HGETALL', KEYS[4])
for i = 1, #records, 2 do
  local beat, rest = string.match(records[i + 1], '^(%d+)( .*)$')
  redis.call('HSET', KEYS[4], records[i], number(beat - by) .. rest)
end
for _, key in ipairs({KEYS[1], KEYS[3], KEYS[4], KEYS[5]}) do
  local rest = redis.call('PTTL', key)
  if rest == -1 then error('lives for ever: ' .. key) end
  if rest >= 0 then redis.call('PEXPIRE', key, number(rest - by)) end
end";

/// Returns the holders, how long each lasts and what more it weighs; the queue, how long each
/// waiter lives and its stamp; the sum of the weights as noted, and as it is; and the counter.
const STATE: &str = "
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local holders, queue, noted, sum = {}, {}, 0, 0
local rest = redis.call('PTTL', KEYS[1])
if redis.call('TYPE', KEYS[1]).ok == 'string' then
  holders[1] = {redis.call('GET', KEYS[1]), rest, 0}
elseif rest >= 0 then
  local members = redis.call('ZRANGE', KEYS[1], 0, -1, 'WITHSCORES')
  for i = 1, #members, 2 do
    local extra = tonumber(redis.call('HGET', KEYS[5], members[i]) or 0)
    sum = sum + extra
    holders[#holders + 1] = {members[i], members[i + 1] - now, extra}
  end
  noted = tonumber(redis.call('HGET', KEYS[5], '') or 0)
  -- Less than half a tick has passed between the two calls.
  if noted > 0 and redis.call('PTTL', KEYS[5]) + 500 < rest then
    error('the weights are forgotten before the holders')
  end
end
for _, value in ipairs(redis.call('ZRANGE', KEYS[3], 0, -1)) do
  local record = redis.call('HGET', KEYS[4], value)
  local beat, life, stamp = string.match(record, '^(%d+) (%d+) %d+ %d+ (%d+)')
  queue[#queue + 1] = {value, beat + life - now, tonumber(stamp)}
end
if #queue ~= redis.call('HLEN', KEYS[4]) then error('records without places') end
return {holders, queue, noted, sum, tonumber(redis.call('GET', KEYS[2]) or 0)}";

/// What a script published.
#[derive(Debug)]
struct Grant {
    to: Name,
    number: u64,
    stamp: u64,
    life: u64,
}

/// What a step on the server told.
pub(super) type Told = (Option<Answer>, Vec<Message>, State);

pub(super) struct Real<'a, 'b> {
    connection: &'a mut Connection,
    channel: &'a mut PubSub<'b>,
    keys: [String; 5],
    run: &'a Run,
    /// How many ticks have passed: the clock of the stamps.
    ticks: u64,
    /// All fencing numbers that were told: the model counts them.
    numbers: BTreeSet<u64>,
}

fn named(text: &str) -> Name {
    let digit = text.bytes().last().expect("a value");
    digit - b'0'
}

/// Less than half a tick has passed but for whole ones.
fn whole_ticks(millis: i64) -> Tick {
    let millis = u64::try_from(millis).unwrap_or(0);
    Tick::try_from((millis + TICK / 2) / TICK).expect("few ticks")
}

impl<'a, 'b> Real<'a, 'b> {
    pub(super) fn new(
        connection: &'a mut Connection,
        channel: &'a mut PubSub<'b>,
        key: &str,
        run: &'a Run,
    ) -> Self {
        let beside = |what: &str| format!("{{{key}}}:{what}");
        Self {
            connection,
            channel,
            keys: [
                key.to_owned(),
                beside("fence"),
                beside("lock-queue"),
                beside("lock-waiters"),
                beside("lock-weights"),
            ],
            run,
            ticks: 0,
            numbers: BTreeSet::new(),
        }
    }

    fn is_of_mutex(&self) -> bool {
        self.run.demands[0].is_of_mutex()
    }

    fn value(&self, name: Name) -> String {
        let word = match self.run.demands[usize::from(name)] {
            Demand::MUTEX => "mutex",
            Demand::READER => "reader",
            Demand::WRITER => "writer",
            _ => "permit",
        };
        format!("{word}:{name}")
    }

    fn eval(&self, code: &str, arguments: &[String]) -> Cmd {
        let mut eval = redis::cmd("EVAL");
        eval.arg(code).arg(self.keys.len()).arg(&self.keys);
        eval.arg(arguments);
        eval
    }

    fn request(&self, step: Step, floor: u64) -> Cmd {
        let texts =
            |texts: &[&str]| -> Vec<String> { texts.iter().map(|&text| text.to_owned()).collect() };
        let value = |name: Name| vec![self.value(name)];
        let millis = |ticks: Tick| (u64::from(ticks) * TICK).to_string();
        let (ttl, life) = (&millis(self.run.ttl), &millis(self.run.life));
        let floor = &floor.to_string();
        let demand = |name: Name| match self.run.demands[usize::from(name)] {
            Demand::MUTEX => Vec::new(),
            demand => vec![demand.weight.to_string(), demand.limit.to_string()],
        };
        let (script, arguments) = match step {
            Step::Acquire(name) => {
                let fences = texts(if self.is_of_mutex() { &[] } else { &["1"] });
                let all = [value(name), texts(&[ttl, floor]), fences, demand(name)];
                ("acquire", all.concat())
            }
            Step::Enqueue(name) => {
                let stamp = self.ticks.to_string();
                let first = texts(&[floor, life, ttl, "1", &stamp]);
                let all = [value(name), first, demand(name), texts(&[CHANNEL])];
                ("enqueue", all.concat())
            }
            Step::Renew(name) => ("renew", [value(name), texts(&[ttl])].concat()),
            Step::Release(name) => ("release", value(name)),
            Step::Leave(name) => ("leave", value(name)),
            Step::Downgrade(name) => (
                "downgrade",
                [value(name), texts(&["", "", "", ttl])].concat(),
            ),
            Step::Keep(name) => {
                let rest = texts(&["", "", "", floor, ttl, "1"]);
                ("keep", [value(name), rest].concat())
            }
            Step::Retire(name) => ("retire", [value(name), vec![millis(RETIRED)]].concat()),
            Step::Look(name) => ("check", value(name)),
            Step::Holders(name) => ("holder", value(name)),
            Step::ForceRelease => ("force_release", Vec::new()),
            Step::Delete => return self.eval("return redis.call('DEL', KEYS[1]) and nil", &[]),
            Step::Tick => return self.eval(ADVANCE, &[TICK.to_string()]),
        };
        let family = if self.is_of_mutex() { "" } else { "shared_" };
        let counter_ttl_millis = 3_600_000;
        let text = lua::text(&format!("{family}{script}"), counter_ttl_millis);
        self.eval(&text, &arguments)
    }

    /// All that a step published.
    fn grants(&mut self) -> Vec<Grant> {
        let mut grants = Vec::new();
        loop {
            let message = self.channel.get_message().expect("a message");
            let text: String = message.get_payload().expect("text");
            if text == END {
                return grants;
            }
            let fields: Vec<&str> = text.split('\n').collect();
            let [number, "1", stamp, life, value, key] = fields[..] else {
                panic!("{text:?}");
            };
            assert_eq!(key, self.keys[0]);
            let number_of = |text: &str| text.parse().expect("a number");
            grants.push(Grant {
                to: named(value),
                number: number_of(number),
                stamp: number_of(stamp),
                life: number_of(life),
            });
        }
    }

    fn number(&self, real: u64) -> Number {
        self.numbers.range(..=real).count() as Number
    }

    /// What each of the steps told, which are all sent together.
    pub(super) fn run(&mut self, steps: &[Step]) -> Vec<Told> {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().expect("a wall clock");
        let floor = since_epoch.as_micros() as u64;
        let mut all = redis::pipe();
        for &step in steps {
            all.add_command(self.request(step, floor));
            all.cmd("PUBLISH").arg(CHANNEL).arg(END).ignore();
            all.add_command(self.eval(STATE, &[]));
            self.ticks += u64::from(matches!(step, Step::Tick));
        }
        let replies = all.ignore_errors().query(self.connection);
        let replies: Vec<RedisResult<Value>> = replies.expect("replies");
        let mut replies = replies.into_iter();
        self.ticks = 0;
        let told = steps.iter().map(|&step| {
            let (answer, state) = (replies.next(), replies.next());
            let state = state.expect("a reply").expect("a state");
            self.told(step, answer.expect("a reply"), state, floor)
        });
        told.collect()
    }

    fn told(&mut self, step: Step, answer: RedisResult<Value>, state: Value, floor: u64) -> Told {
        self.ticks += u64::from(matches!(step, Step::Tick));
        let grants = self.grants();
        type Entries = Vec<(String, i64, u64)>;
        let (holders, queue, noted, sum, counter): (Entries, Entries, u64, u64, u64) =
            FromRedisValue::from_redis_value(state).expect("a state");
        // Those that are over, but were not counted since, included.
        assert_eq!(noted, sum, "{holders:?}");
        // A grant for no time has the first waiter ask again: a hint, which the model does without.
        let grants: Vec<_> = grants.into_iter().filter(|grant| grant.life > 0).collect();
        self.numbers.extend(grants.iter().map(|grant| grant.number));
        self.numbers.extend((counter > 0).then_some(counter));
        let answer = self.answer(step, answer, floor);
        let message = |grant: Grant| Message {
            to: grant.to,
            number: self.number(grant.number),
            stamp: (self.ticks - grant.stamp) as Tick,
            life: whole_ticks(grant.life as i64),
            robbed: false,
        };
        let messages = grants.into_iter().map(message).collect();
        let live = |entries: Entries| {
            let entries = entries.into_iter();
            let entries = entries.map(|(value, rest, n)| (named(&value), whole_ticks(rest), n));
            entries.filter(|(_, rest, _)| *rest > 0).collect::<Vec<_>>()
        };
        let mut holders = live(holders);
        holders.sort_unstable();
        let ages = |(name, rest, stamp)| (name, rest, (self.ticks - stamp) as Tick);
        let state = State {
            holders,
            queue: live(queue).into_iter().map(ages).collect(),
            fence: self.number(counter),
        };
        (answer, messages, state)
    }

    fn answer(&mut self, step: Step, answer: RedisResult<Value>, floor: u64) -> Option<Answer> {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) if error.to_string().contains("another kind of lock") => {
                return Some(Answer::OtherKind);
            }
            Err(error) => panic!("{step:?}: {error}"),
        };
        if let Step::Holders(_) = step {
            return Some(self.holders(answer));
        }
        let numbers = match &answer {
            Value::Array(items) => items.iter().map(as_number).collect(),
            Value::Nil => Vec::new(),
            one => vec![as_number(one)],
        };
        if let [1 | 2 | 4, fence] = numbers[..] {
            self.numbers.insert(fence as u64);
        }
        let number = |fence: i64| self.number(fence as u64);
        Some(match (step, &numbers[..]) {
            (Step::Tick | Step::Delete, []) => return None,
            (Step::Acquire(_), [1]) => {
                self.numbers.insert(floor);
                Answer::Granted(self.number(floor))
            }
            (Step::Acquire(_) | Step::Enqueue(_) | Step::Keep(_), &[1, fence]) => {
                Answer::Granted(number(fence))
            }
            // 4: the request of a writer that was downgraded since. Nobody reads that reply.
            (Step::Acquire(_), &[4, fence]) => Answer::Granted(number(fence)),
            (Step::Enqueue(_), &[2 | 4, fence]) => Answer::Told(number(fence)),
            (Step::Acquire(_), &[0, rest]) => Answer::Waiting {
                is_first: false,
                rest: whole_ticks(rest),
            },
            (Step::Enqueue(_), &[0, first, rest, _]) => Answer::Waiting {
                is_first: first == 1,
                rest: whole_ticks(rest),
            },
            (Step::Keep(_), [0, 0]) => Answer::PassedOn,
            (Step::Keep(_), [-1, 0])
            | (Step::Renew(_), [-1 | 0])
            | (Step::Downgrade(_), [-1])
            | (Step::Look(_), [-2 | -3]) => Answer::NotOurs,
            (Step::Look(_), &[rest]) => Answer::Lasts(whole_ticks(rest)),
            (Step::Renew(_) | Step::Downgrade(_), [1]) => Answer::Done(true),
            (
                Step::Release(_) | Step::Leave(_) | Step::Retire(_) | Step::ForceRelease,
                &[had @ 0..=1],
            ) => Answer::Done(had == 1),
            other => panic!("{other:?}"),
        })
    }

    fn holders(&self, answer: Value) -> Answer {
        let Value::Array(items) = answer else {
            panic!("{answer:?}");
        };
        let weights = items[1..].chunks(3).map(|holder| match holder {
            [Value::BulkString(_), Value::Int(weight), Value::Int(_)] => *weight as u64,
            [Value::BulkString(_), Value::Int(_), _since] if self.is_of_mutex() => 1,
            other => panic!("{other:?}"),
        });
        let Value::Array(waiters) = &items[0] else {
            panic!("{items:?}");
        };
        Answer::Used {
            weight: weights.sum(),
            waiting: as_number(&waiters[0]) as usize,
        }
    }
}

fn as_number(value: &Value) -> i64 {
    match value {
        Value::Int(number) => *number,
        other => panic!("{other:?}"),
    }
}
