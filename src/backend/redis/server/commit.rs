//! Runs a user's commands on the server only if locks are still ours.
//!
//! A script checks the locks and runs the commands, so nothing can happen in between. `WATCH` and
//! `MULTI` would not be enough: the lease of a reader ends by the clock, without a write that
//! `WATCH` could notice. They would also need a connection of their own, and another round trip.
//! The price is the limits of Lua: it rounds large integers, and cannot call a command
//! with thousands of arguments.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redis::{Arg, Cmd, Pipeline, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::health::MAX_IDLE;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{self, Argument};
use crate::backend::redis::server::call::ScriptCall;
use crate::backend::redis::server::reply::Reply;
use crate::backend::redis::server::{Server, Sharding};
use crate::backend::reply::Committed;
use crate::backend::{Claim, LeaseStatus};
use crate::error::{Fault, LostReason, RefusalReason};
use crate::types::key::{Key, hashed_part};

/// Lua takes a little less than 8000 values from a table at once.
const MAX_WORDS: usize = 7900;
/// From this number on, Lua rounds integers.
const FIRST_ROUNDED: u64 = 1 << 53;

// The replies of `commit.lua`.
const RUN: i64 = 1;
const STOLEN: i64 = 0;
const REMOVED: i64 = -1;
const INVALID: i64 = 2;
const FORBIDDEN: i64 = 3;
const UNDECLARED_KEY: i64 = 4;
const OWN_KEY: i64 = 5;

impl Server {
    /// Runs the commands of a pipeline if all locks are ours.
    pub(super) async fn commit(
        &self,
        claims: &[Arc<Claim>],
        pipeline: &Pipeline,
        timeout: Duration,
    ) -> Result<Committed, Fault> {
        if let Some(problem) = pipeline_problem(pipeline) {
            return Ok(Committed::Unfit(problem));
        }
        if let Some(problem) = self.proxy_problem(claims) {
            return Ok(Committed::Unfit(problem.to_owned()));
        }
        let slot = self.slot(&claims[0].key);
        if claims.iter().any(|claim| self.slot(&claim.key) != slot) {
            let problem = "the keys of the lock are in several slots of the cluster, and a commit \
                           takes one: give them a common hash tag";
            return Ok(Committed::Unfit(problem.to_owned()));
        }
        loop {
            let deadline = Instant::now() + timeout;
            let weight = claims[0].weight();
            let sent = self.send_commit(claims, weight, pipeline, timeout);
            let reply = sent.await?;
            if has_run(&reply) {
                // Never permanent: that would tell the caller that nothing was written.
                let in_doubt = |fault| Fault {
                    permanent: false,
                    ..fault
                };
                reply.confirm(deadline).await.map_err(in_doubt)?;
            }
            let connection = Arc::clone(&reply.connection);
            let outcome = parse_commit(reply, claims, pipeline)?;
            if let Committed::NotOurs(_, reason) = outcome {
                // A downgrade may have overtaken the request, which ran nothing: see `weights.rs`.
                if claims[0].weight() != weight {
                    continue;
                }
                self.remove_if_lost(&connection, &claims[0], LeaseStatus::Lost(reason));
            }
            return Ok(outcome);
        }
    }

    /// Returns the reason to refuse a commit, if a proxy could run it on a server that lacks its keys.
    fn proxy_problem(&self, claims: &[Arc<Claim>]) -> Option<&'static str> {
        let has_its_tag = |key: &Key| hashed_part(key.name().as_bytes()) == key.tag().as_bytes();
        match (self.sharding.get()?, claims) {
            (Sharding::ByHashTag, [claim]) if has_its_tag(&claim.key) => None,
            (Sharding::ByHashTag, _) => Some(
                "a proxy spreads the keys over several servers, so a commit takes a lock on one key, \
                 with no brace in its name but those of a hash tag",
            ),
            (Sharding::ByWholeKey, _) => Some(
                "a proxy spreads the keys over several servers and ignores hash tags, so a commit \
                 cannot reach its keys: turn hash tags on in the proxy",
            ),
            (Sharding::Unknown, _) => Some(
                "a proxy may spread the keys over several servers, and the user may not find out how: \
                 allow it the keys ~redlease-probe:*, after the prefix",
            ),
        }
    }

    async fn send_commit(
        &self,
        claims: &[Arc<Claim>],
        weight: u64,
        pipeline: &Pipeline,
        timeout: Duration,
    ) -> Result<Reply, Fault> {
        // Among several servers, only keys with the hash tag of the lock are on its server.
        let declares_keys = matches!(self.router, Router::Cluster(_))
            || self.spreads_slots.load(Ordering::Relaxed)
            || self.sharding.get().is_some();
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
        arguments.push(Argument::Number(self.required_replicas.into()));
        arguments.extend(claims.iter().map(|claim| Argument::Text(&claim.value)));
        let own_keys = own_keys_in(pipeline, claims);
        arguments.push(Argument::Number(own_keys.len() as u64));
        arguments.extend(own_keys.into_iter().map(Argument::Bytes));
        for command in pipeline.cmd_iter() {
            arguments.push(Argument::Number(command.args_iter().len() as u64));
            arguments.extend(words(command).map(Argument::Bytes));
        }
        let script = script::family(claims[0].kind).commit;
        let call = ScriptCall::new(script, &keys, &arguments);
        let called = self.call_at_most_once(call, MAX_IDLE, timeout);
        Ok(called.await?)
    }
}

/// Returns the reason if Lua cannot run the pipeline. The script would notice that only after it has run
/// some of the commands, so it is checked here.
fn pipeline_problem(pipeline: &Pipeline) -> Option<String> {
    let mut commands = pipeline.cmd_iter().enumerate();
    commands.find_map(|(index, command)| match command.args_iter().len() {
        0 => Some(format!("{} is empty", command_name(pipeline, index))),
        count if count > MAX_WORDS => Some(format!(
            "{} has {count} words, and a commit takes {MAX_WORDS} at most: split it",
            command_name(pipeline, index)
        )),
        _ => None,
    })
}

fn words(command: &Cmd) -> impl Iterator<Item = &[u8]> {
    command.args_iter().map(|word| match word {
        Arg::Simple(word) => word,
        // The cursor of a scan, which begins at 0.
        _ => b"0",
    })
}

/// The words that are names of the locks' keys or companion keys. Only the server knows whether such a word
/// is a key or a value. A write to such a key could leave the lock taken for ever, or set its counter back.
fn own_keys_in<'a>(pipeline: &'a Pipeline, claims: &[Arc<Claim>]) -> Vec<&'a [u8]> {
    let names = claims.iter().flat_map(|claim| claim.key.shared());
    let mut names: HashSet<_> = names.map(str::as_bytes).collect();
    let words = pipeline.cmd_iter().flat_map(words);
    words.filter(|word| names.remove(*word)).collect()
}

/// All words that may be keys in the slot of the lock. In a cluster, the keys of a script have to be
/// declared, and only the server knows which words are keys. The script refuses a pipeline with
/// other keys.
///
/// The companion keys of the lock come first. Usually some of them do not exist, so while the slot is
/// moving, the server refuses the whole script. Otherwise it could refuse a command in the middle,
/// after an earlier one has deleted the key.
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

/// Whether the reply of `commit.lua` says that the commands were run.
fn has_run(reply: &Reply) -> bool {
    matches!(reply.items().first(), Some(Value::Int(RUN)))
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
        return Ok(Committed::Run(items.drain(1..).map(mark_rounded).collect()));
    }
    let [Value::Int(outcome), Value::Int(position), more @ ..] = reply.items() else {
        return Err(reply.unexpected());
    };
    // Lua counts from 1.
    let index = usize::try_from(position - 1).map_err(|_| reply.unexpected())?;
    let command = || command_name(pipeline, index);
    match (*outcome, more) {
        (STOLEN, []) if index < claims.len() => Ok(Committed::NotOurs(index, LostReason::Stolen)),
        (REMOVED, []) if index < claims.len() => Ok(Committed::NotOurs(index, LostReason::Removed)),
        (INVALID, [Value::BulkString(error)]) => {
            let error = String::from_utf8_lossy(error);
            let problem = format!("{} cannot be run: {error}", command());
            Ok(Committed::Unfit(problem))
        }
        (FORBIDDEN, []) => {
            let text = format!("the user may not run {}, or not with these keys", command());
            Err(reply
                .connection
                .refusal(text)
                .because(RefusalReason::NoPermission))
        }
        (UNDECLARED_KEY, [Value::BulkString(key)]) => {
            let (key, tag) = (String::from_utf8_lossy(key), claims[0].key.tag());
            let problem = format!(
                "{} has the key {key:?}, which may be on another server of the cluster: give it the \
                 hash tag of the lock, {{{tag}}}",
                command()
            );
            Ok(Committed::Unfit(problem))
        }
        (OWN_KEY, [Value::BulkString(key)]) => {
            let problem = format!(
                "{} has the key {:?}, which belongs to the lock itself and can only be read: give the \
                 lock a name that no data has",
                command(),
                String::from_utf8_lossy(key)
            );
            Ok(Committed::Unfit(problem))
        }
        _ => Err(reply.unexpected()),
    }
}

/// The name, in messages, of a command of the pipeline.
fn command_name(pipeline: &Pipeline, index: usize) -> String {
    let command = pipeline.cmd_iter().nth(index);
    let name = command.and_then(|command| words(command).next());
    let name = String::from_utf8_lossy(name.unwrap_or_default());
    format!("command {} of the pipeline ({name})", index + 1)
}

/// Returns a number that Lua may have rounded as the text of a float. The text cannot be converted into
/// an integer, which would look exact.
fn mark_rounded(value: Value) -> Value {
    match value {
        Value::Int(number) if number.unsigned_abs() >= FIRST_ROUNDED => {
            Value::BulkString(format!("{number}.0").into_bytes())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(mark_rounded).collect()),
        other => other,
    }
}
