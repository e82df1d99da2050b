//! Runs a user's commands on the server, but only if we still hold the locks.
//!
//! A single script checks the locks and runs the commands, so the two are atomic. `WATCH` and
//! `MULTI` would not be enough, because a reader's lease expires by time alone, without a write for
//! `WATCH` to detect. They would also need a dedicated connection and an extra round trip.
//!
//! The trade-off is that Lua's limits apply: it rounds large integers, and it cannot call a command
//! with many thousands of arguments.
//!
//! Blocking commands never block in a script. Redis 6.2 and 7.0 reject `BLPOP`, and `XREAD` with
//! `BLOCK` also fails on 7.2. If we wait for replicas, a commit rewrites the lock's TTL, which
//! makes the watchdog and any watches read the key again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use redis::{Arg, Cmd, Pipeline, Value};
use tokio::time::{Instant, sleep_until};

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::expiry::Expiry;
use crate::backend::redis::connection::health::{MAX_BACKLOG_WAIT, MAX_IDLE};
use crate::backend::redis::script::{self, Argument};
use crate::backend::redis::server::Server;
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::reply::Reply;
use crate::backend::redis::vetting::layout::Layout;
use crate::backend::reply::Committed;
use crate::backend::{Claim, LeaseStatus};
use crate::error::{Fault, LostReason, RefusalReason};
use crate::types::key::{Key, hashed_part};
use crate::util::abbreviate::Abbreviated;

/// Lua can unpack slightly fewer than 8000 values from a table at once.
const MAX_WORDS: usize = 7900;
/// Lua may round integers of this size or larger.
const MIN_INEXACT_INTEGER: u64 = 1 << 53;
/// How often to resend a commit that had expired: to learn the server's time, to wait for a
/// cancelled commit, and twice for a backlog.
const MAX_RESENDS: u32 = 4;

// Reply codes of `commit.lua`.
const RUN: i64 = 1;
const STOLEN: i64 = 0;
const REMOVED: i64 = -1;
const INVALID: i64 = 2;
const FORBIDDEN: i64 = 3;
const UNDECLARED_KEY: i64 = 4;
const OWN_KEY: i64 = 5;
const EXPIRED: i64 = 6;

impl Server {
    /// Runs the commands in a pipeline if we still hold all of the locks.
    pub(crate) async fn commit(
        &self,
        claims: &[Arc<Claim>],
        pipeline: &Pipeline,
        mut timeout: Duration,
    ) -> Result<Committed, Fault> {
        if let Some(problem) = pipeline_problem(pipeline) {
            return Ok(Committed::Invalid(problem));
        }
        if let Some(problem) = self.proxy_problem(claims) {
            return Ok(Committed::Invalid(problem.to_owned()));
        }
        let slot = self.slot(&claims[0].key);
        if claims.iter().any(|claim| self.slot(&claim.key) != slot) {
            let problem = "the lock's keys are in several slots of the cluster, but a commit \
                           needs them in one: give them a common hash tag";
            return Ok(Committed::Invalid(problem.to_owned()));
        }
        let expiry = Expiry::new(&claims[0], append_last_arguments);
        let mut resends = 0;
        loop {
            let began = Instant::now();
            let deadline = began + timeout;
            let weight = claims[0].weight();
            let sent = self.send_commit(claims, weight, pipeline, &expiry, timeout);
            let reply = sent.await?;
            if let [Value::Int(RUN | EXPIRED), Value::Int(time), ..] = *reply.items() {
                reply.connection.set_server_time(time.unsigned_abs());
            }
            if let [Value::Int(EXPIRED), Value::Int(_)] = reply.items() {
                if resends == MAX_RESENDS {
                    let why = "the commit kept reaching the server too late, and was not run";
                    return Err(Fault::no_reply(reply.connection.server(), why));
                }
                resends += 1;
                // Behind a backlog, the same timeout would make the next request expire too.
                timeout = timeout.max(MAX_BACKLOG_WAIT.min(2 * began.elapsed()));
                if let Some(until) = expiry.blocked_until(&reply.connection) {
                    sleep_until(until).await;
                }
                continue;
            }
            if has_run(&reply) {
                // The fault must not be permanent, because that would tell the caller that nothing
                // was written.
                let in_doubt = |fault| Fault {
                    permanent: false,
                    ..fault
                };
                reply.confirm(deadline).await.map_err(in_doubt)?;
            }
            let connection = Arc::clone(&reply.connection);
            let outcome = parse_commit(reply, claims, pipeline)?;
            if let Committed::NotOurs(_, reason) = outcome {
                // A downgrade may have overtaken this request (see `weights.rs`). None of the
                // commands ran, so retry with the new weight.
                if claims[0].weight() != weight {
                    continue;
                }
                self.remove_if_lost(&connection, &claims[0], LeaseStatus::Lost(reason));
            }
            return Ok(outcome);
        }
    }

    /// Returns a reason to refuse the commit if a proxy could route it to a server that does not
    /// have its keys.
    fn proxy_problem(&self, claims: &[Arc<Claim>]) -> Option<&'static str> {
        let uses_own_tag = |key: &Key| hashed_part(key.name().as_bytes()) == key.tag().as_bytes();
        match (self.layout(), claims) {
            (Layout::Whole | Layout::Slots | Layout::SpreadSlots, _) => None,
            (Layout::ProxyByHashTag, [claim]) if uses_own_tag(&claim.key) => None,
            (Layout::ProxyByHashTag, _) => Some(
                "a proxy spreads the keys over several servers, so a commit needs a lock on a \
                 single key whose name contains no braces other than a hash tag",
            ),
            (Layout::ProxyByWholeKey, _) => Some(
                "a proxy spreads the keys over several servers and ignores hash tags, so a commit \
                 cannot reach its keys: turn hash tags on in the proxy",
            ),
            (Layout::UnknownProxy, _) => Some(
                "a proxy may be spreading the keys over several servers, but the user lacks the \
                 permission to check: grant it access to the keys ~redlease-probe:* (with your \
                 key prefix in front)",
            ),
        }
    }

    async fn send_commit(
        &self,
        claims: &[Arc<Claim>],
        weight: u64,
        pipeline: &Pipeline,
        expiry: &Expiry<'_>,
        timeout: Duration,
    ) -> Result<Reply, Fault> {
        // With several servers, only keys that share the lock's hash tag are sure to be on the
        // lock's server.
        let declares_keys = self.layout().is_spread();
        let mut keys: Vec<&str> = claims.iter().map(|claim| &**claim.key.name()).collect();
        if weight > 1 {
            let [.., weights] = claims[0].key.shared();
            keys.push(weights);
        }
        let mut arguments = Vec::new();
        if declares_keys {
            arguments.extend(keys_of_slot(pipeline, &claims[0].key));
        }
        arguments.push(Argument::Number(claims.len() as u64));
        arguments.push(Argument::Number(declares_keys.into()));
        arguments.push(Argument::Number(weight));
        arguments.extend(claims.iter().map(|claim| Argument::Text(&claim.value)));
        let own_keys = own_keys_in(pipeline, claims);
        arguments.push(Argument::Number(own_keys.len() as u64));
        arguments.extend(own_keys.into_iter().map(Argument::Bytes));
        for command in pipeline.cmd_iter() {
            arguments.push(Argument::Number(command.args_iter().len() as u64));
            arguments.extend(words(command).map(Argument::Bytes));
        }
        let script = script::family(claims[0].kind).commit;
        let call = ScriptCall {
            expiry: Some(expiry),
            ..ScriptCall::new(script, &keys, &arguments)
        };
        let called = self.call_at_most_once(call, MAX_IDLE, timeout);
        Ok(called.await?)
    }
}

/// Appends the arguments of `commit.lua` that can change with each attempt.
fn append_last_arguments(command: &mut Cmd, connection: &Connection, expiry: u128) {
    command.arg(connection.replicas.is_required()).arg(expiry);
}

/// Returns the reason why Lua cannot run the pipeline, if there is one. We check this up front,
/// because the script would only notice after it had run some of the commands.
fn pipeline_problem(pipeline: &Pipeline) -> Option<String> {
    let mut commands = pipeline.cmd_iter().enumerate();
    commands.find_map(|(index, command)| match command.args_iter().len() {
        0 => Some(format!("{} is empty", command_name(pipeline, index))),
        count if count > MAX_WORDS => Some(format!(
            "{} has {count} words (its name and arguments), but a commit allows at most \
             {MAX_WORDS}: split it into several commands",
            command_name(pipeline, index)
        )),
        _ if calls_script(command) => Some(format!(
            "{} calls a script, which a commit cannot do",
            command_name(pipeline, index)
        )),
        _ => None,
    })
}

/// Returns `true` for `EVAL`, `FCALL` and their variants, which work in `MULTI` but not in a script.
fn calls_script(command: &Cmd) -> bool {
    let start = words(command).next().unwrap_or_default();
    let starts_with = |name: &[u8]| {
        let start = start.get(..name.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(name))
    };
    starts_with(b"EVAL") || starts_with(b"FCALL")
}

fn words(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().map(|word| match word {
        Arg::Simple(word) => word,
        // A scan cursor, which starts at 0.
        _ => b"0",
    })
}

/// Returns the arguments in the pipeline that match a lock key or one of its companion keys. Only
/// the server knows whether such an argument is used as a key or as a value.
///
/// Writing to one of these keys could leave the lock held forever, or set its fencing counter back.
fn own_keys_in<'a>(pipeline: &'a Pipeline, claims: &[Arc<Claim>]) -> Vec<&'a [u8]> {
    let names = claims.iter().flat_map(|claim| claim.key.shared());
    let mut names: HashSet<_> = names.map(str::as_bytes).collect();
    let words = pipeline.cmd_iter().flat_map(words);
    words.filter(|word| names.remove(*word)).collect()
}

/// Returns every argument in the pipeline that could be a key in the lock's slot.
///
/// In a cluster, a script has to declare its keys, but only the server knows which arguments are
/// keys. The script rejects a pipeline that uses any other key.
///
/// The lock's companion keys are declared first. Some of them usually don't exist, which makes the
/// server reject the whole script during a slot migration. Otherwise, it could reject a command
/// partway through, after an earlier command had deleted the key.
fn keys_of_slot<'a>(pipeline: &'a Pipeline, lock: &'a Key) -> Vec<Argument<'a>> {
    let tag = lock.tag().as_bytes();
    let mut seen = HashSet::new();
    let words = pipeline
        .cmd_iter()
        .flat_map(|command| words(command).skip(1));
    let tagged = words.filter(|word| hashed_part(word) == tag && seen.insert(*word));
    let others = lock.shared().map(str::as_bytes);
    others
        .into_iter()
        .chain(tagged)
        .map(Argument::Key)
        .collect()
}

/// Returns `true` if the reply of `commit.lua` says that the commands ran.
fn has_run(reply: &Reply) -> bool {
    matches!(reply.items(), [Value::Int(RUN), Value::Int(_), ..])
}

/// Parses the reply of `commit.lua`.
fn parse_commit(
    mut reply: Reply,
    claims: &[Arc<Claim>],
    pipeline: &Pipeline,
) -> Result<Committed, Fault> {
    if has_run(&reply)
        && let Value::Array(items) = &mut reply.value
    {
        return Ok(Committed::Executed(
            items.drain(2..).map(mark_rounded).collect(),
        ));
    }
    let [Value::Int(outcome), Value::Int(position), more @ ..] = reply.items() else {
        return Err(reply.unexpected());
    };
    // Lua indices start at 1.
    let index = usize::try_from(position - 1).map_err(|_| reply.unexpected())?;
    let command = || command_name(pipeline, index);
    match (*outcome, more) {
        (STOLEN, []) if index < claims.len() => Ok(Committed::NotOurs(index, LostReason::Stolen)),
        (REMOVED, []) if index < claims.len() => Ok(Committed::NotOurs(index, LostReason::Removed)),
        (INVALID, [Value::BulkString(error)]) => {
            let error = String::from_utf8_lossy(error);
            let problem = format!(
                "{} cannot be run: {}",
                command(),
                Abbreviated::reply(&error)
            );
            Ok(Committed::Invalid(problem))
        }
        (FORBIDDEN, []) => {
            let text = format!(
                "the user is not allowed to run {}, or to access its keys",
                command()
            );
            Err(reply
                .connection
                .refusal(text)
                .because(RefusalReason::NoPermission))
        }
        (UNDECLARED_KEY, [Value::BulkString(key)]) => {
            let key = String::from_utf8_lossy(key);
            let (key, tag) = (
                Abbreviated::key(&key),
                Abbreviated::name(claims[0].key.tag()),
            );
            let problem = format!(
                "{} has the key {key:?}, which may be on another server of the cluster: give it the \
                 hash tag of the lock, {{{tag}}}",
                command()
            );
            Ok(Committed::Invalid(problem))
        }
        (OWN_KEY, [Value::BulkString(key)]) => {
            let problem = format!(
                "{} uses the key {:?}, which belongs to the lock itself and can only be read: \
                 give the lock a name that is different from your data keys",
                command(),
                Abbreviated::key(&String::from_utf8_lossy(key))
            );
            Ok(Committed::Invalid(problem))
        }
        _ => Err(reply.unexpected()),
    }
}

/// Describes one of the pipeline's commands for an error message.
fn command_name(pipeline: &Pipeline, index: usize) -> String {
    let command = pipeline.cmd_iter().nth(index);
    let name = command.and_then(|command| words(command).next());
    let name = String::from_utf8_lossy(name.unwrap_or_default());
    let name = Abbreviated::name(&name);
    format!("command {} of the pipeline ({name})", index + 1)
}

/// Converts any integer that Lua may have rounded into a floating-point string. The string cannot
/// be parsed as an integer, so the caller won't mistake it for an exact value.
fn mark_rounded(value: Value) -> Value {
    match value {
        Value::Int(number) if number.unsigned_abs() >= MIN_INEXACT_INTEGER => {
            Value::BulkString(format!("{number}.0").into_bytes())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(mark_rounded).collect()),
        other => other,
    }
}
