//! Runs a script inside `harness.lua`.

use std::collections::{BTreeMap, HashMap};

use redis::{Connection, Script, Value};
use testkit::Server;

use super::calls::{Call, Reply};
use super::states::*;
use crate::common::lua::source;

const KEYS: [&str; 8] = [
    LOCK,
    COUNTER,
    QUEUE,
    WAITERS,
    WEIGHTS,
    FENCE_OWNER,
    SECOND_LOCK,
    SPARE,
];

/// How the server behaves during a script.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conditions {
    /// Whether the script takes its paths for servers other than Redis 7 and later.
    pub(super) hides_version: bool,
    /// The keys that expire, and the number of the command before which they do.
    pub(super) expiry: Option<(&'static [&'static str], usize)>,
    /// The number of the command before which the lock key's new TTL runs out, or 0.
    pub(super) stall: usize,
    /// The commands that fail, separated by spaces.
    pub(super) refused: &'static str,
}

/// A call and its results. Times are in milliseconds since the call started.
#[derive(Debug)]
pub(super) struct Run<'a> {
    pub(super) call: &'a Call,
    pub(super) before: &'a State,
    pub(super) conditions: Conditions,
    pub(super) reply: Reply,
    /// The strings in the reply.
    pub(super) named: Vec<String>,
    /// For each command, its key if that could still have expired.
    pub(super) at_risk: Vec<String>,
    /// The numbers of the commands that use the lock key after the script has set its TTL.
    pub(super) after_extension: Vec<usize>,
    /// The keys that expired during the script.
    pub(super) expired: Vec<String>,
    pub(super) messages: Vec<String>,
    /// When each key expires.
    pub(super) expiries: BTreeMap<String, i64>,
    /// When each value's lease ends.
    pub(super) leases: BTreeMap<String, i64>,
    pub(super) weights: BTreeMap<String, i64>,
    pub(super) counter: Option<i64>,
    pub(super) queue: Vec<String>,
    /// The values that have a waiter's record.
    pub(super) records: Vec<String>,
    pub(super) elapsed: i64,
}

pub(super) struct Harness {
    connection: Connection,
    scripts: HashMap<String, Script>,
    _server: Server,
}

impl Harness {
    pub(super) fn start() -> Self {
        let server = Server::start();
        Self {
            connection: server.client(),
            scripts: HashMap::new(),
            _server: server,
        }
    }

    /// Panics if the script raises an error of its own, or leaves a key without a TTL.
    pub(super) fn run<'a>(
        &mut self,
        call: &'a Call,
        before: &'a State,
        conditions: Conditions,
    ) -> Run<'a> {
        let script = self.scripts.entry(call.script.clone()).or_insert_with(|| {
            let (code, harness) = (source(&call.script), include_str!("harness.lua"));
            Script::new(&format!(
                "local function script(redis, KEYS, ARGV)\n{code}end\n{harness}"
            ))
        });
        let (expiring, command) = conditions.expiry.unwrap_or_default();
        let results = script
            .key(&KEYS)
            .arg(before.commands())
            .arg((expiring.join("\t"), command, conditions.stall))
            .arg((conditions.hides_version, conditions.refused))
            .arg((call.keys.join("\t"), call.arguments.replace(',', "\t")))
            .invoke::<(Value, _, _, _, _, _, _, _, _, _, _, _)>(&mut self.connection);
        let (
            reply,
            at_risk,
            after_extension,
            expired,
            messages,
            expiries,
            leases,
            weights,
            counter,
            queue,
            records,
            elapsed,
        ) = results.unwrap_or_else(|error| panic!("{error}: {call:?}, {before:?}, {conditions:?}"));
        Run {
            call,
            before,
            conditions,
            reply: call.parse(&reply),
            named: strings(&reply),
            at_risk,
            after_extension,
            expired,
            messages,
            expiries,
            leases,
            weights,
            counter,
            queue,
            records,
            elapsed,
        }
    }
}

fn strings(reply: &Value) -> Vec<String> {
    match reply {
        Value::BulkString(bytes) => vec![String::from_utf8_lossy(bytes).into_owned()],
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}
