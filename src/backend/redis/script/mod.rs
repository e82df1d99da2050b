//! Builds the commands that call the Lua scripts.

mod names;
mod text;

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use redis::Cmd;

use crate::backend::redis::script::names::NAMES;
use crate::backend::redis::script::text::text;
use crate::types::kind::Kind;
use crate::types::options::whole_millis;
use crate::util::clock::Moment;

pub(crate) use crate::backend::redis::script::names::Script;

/// A set of scripts that have the same calling convention for mutexes and for shared locks.
pub(crate) struct Family {
    /// How many of the keys in `Key::shared` the scripts take.
    pub(crate) keys: usize,
    pub(crate) adopt: Script,
    pub(crate) commit: Script,
    pub(crate) enqueue: Script,
    pub(crate) force_release: Script,
    pub(crate) force_release_owner: Script,
    pub(crate) holder: Script,
    pub(crate) keep: Script,
    pub(crate) leave: Script,
    pub(crate) release: Script,
    pub(crate) retire: Script,
}

/// Returns the scripts for a kind of lock.
pub(crate) fn family(kind: Kind) -> &'static Family {
    match kind {
        Kind::Mutex => &Family {
            keys: 4,
            adopt: Script::Adopt,
            commit: Script::Commit,
            enqueue: Script::Enqueue,
            force_release: Script::ForceRelease,
            force_release_owner: Script::ForceReleaseOwner,
            holder: Script::Holder,
            keep: Script::Keep,
            leave: Script::Leave,
            release: Script::Release,
            retire: Script::Retire,
        },
        Kind::Reader | Kind::Writer | Kind::Permits { .. } => &Family {
            keys: 5,
            adopt: Script::SharedAdopt,
            commit: Script::SharedCommit,
            enqueue: Script::SharedEnqueue,
            force_release: Script::SharedForceRelease,
            force_release_owner: Script::SharedForceReleaseOwner,
            holder: Script::SharedHolder,
            keep: Script::SharedKeep,
            leave: Script::SharedLeave,
            release: Script::SharedRelease,
            retire: Script::SharedRetire,
        },
    }
}

/// Whether a server manages locks on its own or as a member of a quorum. This determines which
/// acquire script is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerMode {
    /// The server chooses the fencing token.
    Standalone,
    /// The server records which claim wrote the counter, so that the members can agree on a token.
    Quorum,
}

/// The scripts, specialized for one locker's settings. Each is assembled on first use.
pub(crate) struct Scripts {
    /// Embedded in the source, because passing it as an argument would cost server time on every
    /// call.
    pub(super) counter_ttl: Duration,
    code: [OnceLock<Code>; NAMES.len()],
}

impl Scripts {
    pub(crate) fn new(counter_ttl: Duration) -> Self {
        Self {
            counter_ttl,
            code: [const { OnceLock::new() }; NAMES.len()],
        }
    }

    pub(crate) fn get(&self, script: Script) -> &Code {
        let index = script as usize;
        self.code[index].get_or_init(|| {
            let text = text(NAMES[index], whole_millis(self.counter_ttl));
            let digest = redis::Script::new(&text).get_hash().to_owned();
            Code { text, digest }
        })
    }
}

/// A script's source, and the SHA-1 digest used to call it once the server has cached it.
pub(crate) struct Code {
    text: String,
    digest: String,
}

impl Code {
    /// Builds an `EVALSHA` command, which is the usual way to call a script.
    pub(crate) fn evalsha(&self, keys: &[&str], arguments: &[Argument], channel: &str) -> Cmd {
        call("EVALSHA", &self.digest, keys, arguments, channel)
    }

    /// Builds an `EVAL` command, for a server that has not cached the script, for example after a
    /// restart or a `SCRIPT FLUSH`. This also adds the script to the server's cache.
    pub(crate) fn eval(&self, keys: &[&str], arguments: &[Argument], channel: &str) -> Cmd {
        call("EVAL", &self.text, keys, arguments, channel)
    }
}

/// An argument to a script.
#[derive(Clone, Copy)]
pub(crate) enum Argument<'a> {
    Bytes(&'a [u8]),
    /// A key in addition to the lock's own keys. Keys must come before all other arguments.
    Key(&'a [u8]),
    /// A placeholder for the channel of the connection that sends the call. It is filled in for
    /// each attempt, because a retry may use a different connection.
    Channel,
    Number(u64),
    Text(&'a str),
}

fn call(command: &str, script: &str, keys: &[&str], arguments: &[Argument], channel: &str) -> Cmd {
    let mut cmd = Cmd::with_capacity(3 + keys.len() + arguments.len(), 512);
    let is_key = |argument: &&Argument<'_>| matches!(argument, Argument::Key(_));
    let more_keys = arguments.iter().take_while(is_key).count();
    cmd.arg(command).arg(script).arg(keys.len() + more_keys);
    for key in keys {
        cmd.arg(*key);
    }
    for argument in arguments {
        match argument {
            Argument::Bytes(bytes) | Argument::Key(bytes) => cmd.arg(*bytes),
            Argument::Channel => cmd.arg(channel),
            Argument::Number(number) => cmd.arg(*number),
            Argument::Text(text) => cmd.arg(*text),
        };
    }
    cmd
}

/// Records when each script's source was last sent on a connection, so that a crowd of callers only
/// sends it once.
#[derive(Default)]
pub(crate) struct ScriptLoads(Mutex<HashMap<Script, Moment>>);

impl ScriptLoads {
    /// Returns `true` if the caller should send the source of a script that was not cached at time
    /// `called`. Returns `false` if another caller has sent it since.
    pub(crate) fn begin(&self, script: Script, called: Moment, now: Moment) -> bool {
        let mut sent = self.0.lock();
        let is_first = sent.get(&script).is_none_or(|last| *last < called);
        if is_first {
            sent.insert(script, now);
        }
        is_first
    }

    /// Like [`begin`](Self::begin), for a batch or a heartbeat group, which cannot simply be repeated
    /// after `NOSCRIPT`. The first one on a connection includes the source, as does the first after
    /// [`forget`](Self::forget).
    pub(crate) fn begin_once(&self, script: Script) -> bool {
        self.begin(script, Moment::default(), Moment::default())
    }

    pub(crate) fn forget(&self, script: Script) {
        self.0.lock().remove(&script);
    }
}

impl Script {
    /// Returns `true` if the replicas have to confirm the script's usual reply (P14).
    pub(crate) fn is_usually_confirmed(self) -> bool {
        let is_renewal = matches!(self, Self::Renew | Self::RenewMany | Self::SharedRenew);
        let is_commit = matches!(self, Self::Commit | Self::SharedCommit);
        let is_min_hold = matches!(self, Self::Retire | Self::SharedRetire);
        let changes_lease = matches!(self, Self::RaiseAll | Self::SharedDowngrade);
        self.can_grant() || is_renewal || is_commit || is_min_hold || changes_lease
    }
}

#[cfg(test)]
mod tests {
    use super::names::SCRIPTS;
    use super::*;
    use crate::types::options::COUNTER_TTL;

    #[test]
    fn the_counter_ttl_is_embedded_in_every_script() {
        let usual = Scripts::new(COUNTER_TTL);
        let other = Scripts::new(Duration::from_secs(24 * 60 * 60));
        for &script in SCRIPTS {
            let (usual, other) = (usual.get(script), other.get(script));
            assert!(usual.text.starts_with("local COUNTER_TTL = '3600000'\n"));
            assert!(other.text.starts_with("local COUNTER_TTL = '86400000'\n"));
            assert_ne!(other.digest, usual.digest);
            assert_eq!(other.text.matches("COUNTER_TTL =").count(), 1, "{script:?}");
        }
    }
}
