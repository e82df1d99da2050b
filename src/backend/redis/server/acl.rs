//! Checks whether the user may run the commands that the scripts need, and access their keys.

use redis::{Cmd, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::connection::error_class::{
    declines, is_about_a_key, is_forbidden, is_login_refused,
};
use crate::backend::redis::connection::failure::Failure;
use crate::backend::redis::connection::server_error::is_forbidden_in_script;
use crate::backend::redis::pool::role::refuse_sentinel;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Script, ServerMode};
use crate::backend::redis::server::{Server, Sharding};
use crate::error::{Fault, RefusalReason};

impl Server {
    /// Fails if the user may not run a command that locks need: otherwise a lock could be acquired, but
    /// not released.
    ///
    /// Permissions for keys are not checked: they depend on the lock, and the acquire checks them by naming
    /// all keys of the lock.
    pub(super) async fn check_permissions(
        &self,
        connection: &Connection,
        unused_key: &str,
        deadline: Instant,
    ) -> Result<(), Fault> {
        // Shared locks need more commands than mutexes, and a quorum does not support them.
        let arguments: &[_] = match self.mode {
            ServerMode::Standalone => &[unused_key, "ZCARD", "ZSCORE"].map(Argument::Text),
            ServerMode::Quorum => &[Argument::Text(unused_key)],
        };
        let code = self.scripts.get(Script::Probe);
        let by_digest = |keys: &[&str]| code.by_digest(keys, arguments, "");
        // `EVAL` is needed after a `SCRIPT FLUSH` or a restart, and to clean up (P10).
        let in_full = |keys: &[&str]| code.in_full(keys, arguments, "");
        let (by_digest, in_full) = tokio::join!(
            self.probe(connection, unused_key, by_digest, deadline),
            self.probe(connection, unused_key, in_full, deadline),
        );
        let outcome = by_digest.and(in_full);
        if outcome.as_ref().is_err_and(is_forbidden) {
            refuse_sentinel(connection, deadline).await?;
        }
        outcome
    }

    /// Runs `probe.lua`, and fails if it finds commands that cannot be run. `command` builds the call for
    /// the given keys.
    async fn probe(
        &self,
        connection: &Connection,
        unused_key: &str,
        command: impl Fn(&[&str]) -> Cmd + Send + Sync,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let mut outcome = connection.send(&command(&[unused_key]), deadline).await;
        if let Err(Failure::Fault(_) | Failure::NotNow(_) | Failure::Redirected(..)) = outcome {
            // Perhaps the user may not access this key, or it is on another server of a cluster.
            let is_key_refused =
                matches!(&outcome, Err(Failure::Fault(fault)) if is_about_a_key(fault));
            outcome = connection.send(&command(&[]), deadline).await;
            if is_key_refused && outcome.as_ref().is_err_and(may_need_keys) {
                // Such a server chooses a shard by the keys, and the check for shards cannot run either.
                if let Router::One(_) = self.router {
                    self.sharding.get_or_init(|| Sharding::Unknown);
                }
                return Ok(());
            }
        }
        let missing = match outcome {
            Ok(reply) => missing_commands(&reply),
            Err(Failure::NoScript(_)) => Vec::new(),
            Err(Failure::Fault(fault)) if is_login_refused(&fault) => {
                // No script has run yet, so the user never had the permission, and a retry cannot help.
                return Err(Fault {
                    permanent: true,
                    ..fault
                });
            }
            Err(failure) => return Err(Fault::from(failure)),
        };
        if missing.is_empty() {
            return Ok(());
        }
        let text = format!(
            "the user may not run, or the server does not have, commands that locks need: {}",
            missing.join(", ")
        );
        Err(connection
            .refusal(text)
            .because(RefusalReason::MissingCommand))
    }
}

/// Whether a script without keys may have been refused because it has none. Each server has its own words
/// for that.
fn may_need_keys(failure: &Failure) -> bool {
    matches!(failure, Failure::Fault(fault) if declines(fault) && !is_login_refused(fault))
}

/// The commands in the reply of `probe.lua` that the user may not run, or the server does not have.
fn missing_commands(reply: &Value) -> Vec<String> {
    let mut failed: Vec<(String, String)> = redis::from_redis_value_ref(reply).unwrap_or_default();
    failed.retain(|(_, error)| is_forbidden_in_script(error));
    failed.into_iter().map(|(command, _)| command).collect()
}

/// If a call failed because the user may not access a key, finds out which: the server's error does not
/// name it. Returns any other failure as it is.
pub(super) async fn name_refused_keys(
    connection: &Connection,
    keys: &[&str],
    failure: Failure,
    deadline: Instant,
) -> Failure {
    if !matches!(&failure, Failure::Fault(fault) if is_about_a_key(fault)) {
        return failure;
    }
    let mut refused = Vec::new();
    for &key in keys {
        // `EVAL` needs the same permissions as our scripts: to read and write each key.
        let mut command = redis::cmd("EVAL");
        command.arg("return 1").arg(1).arg(key);
        if let Err(Failure::Fault(fault)) = connection.send(&command, deadline).await
            && is_about_a_key(&fault)
        {
            refused.push(key);
        }
    }
    if refused.is_empty() {
        return failure;
    }
    let text = format!(
        "the user may not read and write these keys, which the lock needs: {}",
        refused.join(", ")
    );
    Failure::Fault(
        connection
            .refusal(text)
            .because(RefusalReason::NoPermission),
    )
}
