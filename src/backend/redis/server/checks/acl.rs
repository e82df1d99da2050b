//! Checks that the user is allowed to run the commands and access the keys that the scripts need.

use redis::{Cmd, Value};
use tokio::time::Instant;

use crate::backend::redis::connection::Connection;
use crate::backend::redis::errors::class::{
    is_forbidden, is_key_forbidden, is_login_refused, is_rejection,
};
use crate::backend::redis::errors::failure::Failure;
use crate::backend::redis::errors::server_error::is_forbidden_in_script;
use crate::backend::redis::router::Router;
use crate::backend::redis::script::{Argument, Script, ServerMode};
use crate::backend::redis::server::Server;
use crate::backend::redis::vetting::layout::Layout;
use crate::error::{Fault, RefusalReason};
use crate::util::abbreviate::list_keys;

impl Server {
    /// Fails if the user cannot run a command that locks need. Without this check, it might be
    /// possible to acquire a lock but not to release it.
    ///
    /// Key permissions are not checked here, because they depend on the lock. Each acquire checks
    /// them by declaring all of the lock's keys.
    pub(super) async fn check_permissions(
        &self,
        connection: &Connection,
        unused_key: &str,
        deadline: Instant,
    ) -> Result<(), Fault> {
        // Shared locks need extra commands, but quorums don't support shared locks.
        let arguments: &[_] = match self.mode {
            ServerMode::Standalone => &[unused_key, "ZCARD", "ZSCORE"].map(Argument::Text),
            ServerMode::Quorum => &[Argument::Text(unused_key)],
        };
        let code = self.scripts.get(Script::Probe);
        let evalsha = |keys: &[&str]| code.evalsha(keys, arguments, "");
        // Check `EVAL` too. We need it after a `SCRIPT FLUSH` or a restart, and to undo a cancelled
        // acquire (P10).
        let eval = |keys: &[&str]| code.eval(keys, arguments, "");
        let (evalsha, eval) = tokio::join!(
            self.probe(connection, unused_key, evalsha, deadline),
            self.probe(connection, unused_key, eval, deadline),
        );
        let outcome = evalsha.and(eval);
        if outcome.as_ref().is_err_and(is_forbidden) {
            connection.refuse_sentinel(deadline).await?;
        }
        outcome
    }

    /// Runs `probe.lua`, and fails if it finds any command that cannot be run. `command` builds the
    /// script call for the given keys.
    async fn probe(
        &self,
        connection: &Connection,
        unused_key: &str,
        command: impl Fn(&[&str]) -> Cmd + Send + Sync,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let mut outcome = connection.send(&command(&[unused_key]), deadline).await;
        if let Err(Failure::Fault(_) | Failure::ClusterUnavailable(_) | Failure::Redirected(..)) =
            outcome
        {
            // The user may not have access to this key, or it may be on another cluster node, so
            // try again without it.
            let is_key_refused =
                matches!(&outcome, Err(Failure::Fault(fault)) if is_key_forbidden(fault));
            outcome = connection.send(&command(&[]), deadline).await;
            if is_key_refused && outcome.as_ref().is_err_and(may_need_keys) {
                // A server that requires keys uses them to pick a shard. The sharding check needs
                // the same keys, so it cannot run either.
                if let Router::One(_) = self.router {
                    self.options.layout.raise_to(Layout::UnknownProxy);
                }
                return Ok(());
            }
        }
        let missing = match outcome {
            Ok(reply) => missing_commands(&reply),
            Err(Failure::NoScript(_)) => Vec::new(),
            Err(Failure::Fault(fault)) if is_login_refused(&fault) => {
                // No script has run yet, so the user never had this permission and retrying won't
                // help.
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
            "locks need commands that the server does not support or does not allow this user to \
             run: {}",
            missing.join(", ")
        );
        Err(connection
            .refusal(text)
            .because(RefusalReason::MissingCommand))
    }
}

/// Returns `true` if a script may have been refused because it declares no keys. We cannot match on
/// the message, because every server words it differently.
fn may_need_keys(failure: &Failure) -> bool {
    matches!(failure, Failure::Fault(fault) if is_rejection(fault) && !is_login_refused(fault))
}

/// Extracts the forbidden or unsupported commands from the reply of `probe.lua`.
fn missing_commands(reply: &Value) -> Vec<String> {
    let mut failed: Vec<(String, String)> = redis::from_redis_value_ref(reply).unwrap_or_default();
    failed.retain(|(_, error)| is_forbidden_in_script(error));
    failed.into_iter().map(|(command, _)| command).collect()
}

/// If a call failed because the user cannot access a key, finds out which keys are affected, since
/// the server's error does not say. Any other failure is returned unchanged.
pub(crate) async fn explain_forbidden_keys(
    connection: &Connection,
    keys: &[&str],
    failure: Failure,
    deadline: Instant,
) -> Failure {
    if !matches!(&failure, Failure::Fault(fault) if is_key_forbidden(fault)) {
        return failure;
    }
    let mut refused = Vec::new();
    for &key in keys {
        // This `EVAL` needs the same key permissions as our scripts: read and write.
        let mut command = redis::cmd("EVAL");
        command.arg("return 1").arg(1).arg(key);
        if let Err(Failure::Fault(fault)) = connection.send(&command, deadline).await
            && is_key_forbidden(&fault)
        {
            refused.push(key);
        }
    }
    if refused.is_empty() {
        return failure;
    }
    let text = format!(
        "the user needs read and write access to these keys of the lock: {}",
        list_keys(&refused, ", ")
    );
    Failure::Fault(
        connection
            .refusal(text)
            .because(RefusalReason::NoPermission),
    )
}
