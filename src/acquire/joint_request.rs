//! Asks for several keys of a multi-key acquire in one request.

use std::sync::Arc;

use crate::acquire::Contender;
use crate::backend::reply::MultiKeyReply;
use crate::backend::{Access, Fences, IfTaken};
use crate::error::{Error, Fault};

/// Requests the keys of several contenders in one call, retrying until the store replies.
pub(super) async fn request_with_retries(
    users: &mut [Contender<'_>],
    if_taken: IfTaken,
) -> Result<MultiKeyReply, Error> {
    loop {
        let fault = match request_once(users, if_taken).await {
            Ok(taken) if taken.count == 0 || accept_reply(users, &taken) => {
                users.iter_mut().for_each(|it| it.on_reply(Access::Read));
                return Ok(taken);
            }
            Ok(taken) => {
                users.iter_mut().for_each(Contender::on_late_reply);
                users[0].late_reply_fault(taken.deadline)
            }
            Err(fault) => fault,
        };
        // Only the first contender timed the request, so only its budget accounts for any pause of
        // this task.
        let budget = users[0].retry_budget.clone();
        for user in &mut users[1..] {
            user.retry_budget = budget.clone();
            // Do this before giving up, because other tasks may be waiting behind any of these
            // contenders and need to learn about the outage (K5).
            user.release_if_unconfirmed(&fault);
            user.on_fault(&fault);
        }
        users[0].release_if_unconfirmed(&fault);
        users[0].pause_after(fault).await?;
    }
}

/// Calls [`accept_reply`](crate::backend::Claim::accept_reply) for each claim that was granted, and returns whether all accept.
fn accept_reply(users: &[Contender<'_>], reply: &MultiKeyReply) -> bool {
    let now = users[0].core.clock.now();
    let mut is_accepted = true;
    for user in &users[..reply.count] {
        is_accepted &= user.claim.accept_reply(reply.deadline, now);
    }
    is_accepted
}

/// Sends a single request for the keys of several contenders.
async fn request_once(
    users: &mut [Contender<'_>],
    if_taken: IfTaken,
) -> Result<MultiKeyReply, Fault> {
    let timeout = users[0].prepare_request().await?;
    let backend = &users[0].core.backend;
    let claims: Vec<_> = users.iter().map(|user| Arc::clone(&user.claim)).collect();
    let floor = Fences::floor(1).first;
    let taken = backend.acquire_all(&claims, floor, if_taken, timeout).await;
    if taken.as_ref().is_err_and(|fault| !fault.has_set_nothing()) {
        // The failed request may have acquired keys that a retry will not acquire.
        users.iter_mut().for_each(|user| user.may_have_key = true);
    }
    taken
}
