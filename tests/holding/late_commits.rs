//! A commit that the network delivers after its caller has given up on it.

use std::assert_matches;
use std::time::Duration;

use futures_util::future::join_all;
use redis::{Pipeline, pipe};
use redlease::{Builder, Error, Lock, Locker};
use testkit::*;

use crate::common::waiters::*;

/// How the call ends while its request is held back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    TimedOut,
    Reset,
    Cancelled,
}

const ENDINGS: [Ending; 3] = [Ending::TimedOut, Ending::Reset, Ending::Cancelled];

/// Two proxies in a row, so that a request can survive a reset of the client's connection.
struct Link<'a> {
    near: Proxy,
    far: Proxy,
    server: &'a Server,
}

impl<'a> Link<'a> {
    fn to(server: &'a Server) -> Self {
        let far = Proxy::in_front_of(server.port);
        let near = Proxy::in_front_of(far.port());
        Self { near, far, server }
    }

    /// Has a commit of `charging` held back, ends its call, and delivers it afterwards. A caller that
    /// gets an error looks whether it ran, and one that cancelled it commits `settled`.
    #[expect(clippy::future_not_send, reason = "the tests run it on one thread")]
    async fn assert_late_commit_is_not_run(
        &self,
        ending: Ending,
        lock: &Lock,
        commit: impl AsyncFn(&Pipeline) -> Result<(), Error>,
    ) {
        let state = format!("{{{}}}:state", lock.key());
        let set = |value: &str| pipe().set(&state, value).clone();
        commit(&set("open")).await.unwrap();
        let held = 0..self.far.accepted();
        held.clone().for_each(|it| self.far.hold_connection(it));
        let charging = set("charging");
        let mut call = Box::pin(commit(&charging));
        poll_pending(&mut call);
        eventually("a request is held back", || self.far.waiting() > 0).await;
        if ending == Ending::Cancelled {
            drop(call);
            self.near.cut();
            let settling = async { while commit(&set("settled")).await.is_err() {} };
            within(DEADLINE, "the next commit succeeds", settling).await;
        } else {
            if ending == Ending::Reset {
                self.near.cut();
            }
            // A slow machine may have sent a ping first, and the commit on a new connection.
            assert_matches!(call.await, Ok(()) | Err(Error::Unavailable { .. }));
        }
        let seen = self.server.get(&state);
        held.for_each(|it| self.far.resume_connection(it));
        eventually("the request is delivered", || self.far.waiting() == 0).await;
        let behind_it = async { while commit(&pipe()).await.is_err() {} };
        within(DEADLINE, "the lock is still held", behind_it).await;
        assert_eq!(self.server.get(&state), seen, "{ending:?}: {lock:?}");
    }
}

fn builder() -> Builder {
    Locker::builder().ttl(6 * DEADLINE)
}

#[tokio::test]
async fn p17_a_late_commit_is_not_run_under_any_kind_of_lock() {
    let server = Server::start();
    let kinds: [fn(&Locker, String) -> Lock; 5] = [
        |locker, key| locker.mutex(key),
        |locker, key| locker.reader(key),
        |locker, key| locker.writer(key),
        |locker, key| locker.permits(key, 2, 3),
        |locker, key| locker.all([format!("{key}:1"), format!("{key}:2")]),
    ];
    let cases = kinds.iter().flat_map(|kind| ENDINGS.map(|it| (kind, it)));
    join_all(cases.map(async |(kind, ending)| {
        let link = Link::to(&server);
        let locker = builder().connect(link.near.url()).await.unwrap();
        let lock = kind(&locker, unique_key());
        let guard = lock.lock().await.unwrap();
        let commit = async |pipeline: &Pipeline| guard.commit(pipeline).await;
        link.assert_late_commit_is_not_run(ending, &lock, commit)
            .await;
    }))
    .await;
}

#[tokio::test]
async fn p17_a_late_commit_of_a_term_is_not_run_over_either_protocol() {
    let server = Server::start();
    let cases = [false, true].map(|is_resp2| ENDINGS.map(|it| (is_resp2, it)));
    join_all(cases.into_iter().flatten().map(async |(is_resp2, ending)| {
        let link = Link::to(&server);
        if is_resp2 {
            link.near.refuse_hello();
        }
        let locker = builder().connect(link.near.url()).await.unwrap();
        let lock = locker.mutex(unique_key());
        let campaign = lock.campaign();
        let term = campaign.elected().await.unwrap();
        let commit = async |pipeline: &Pipeline| term.commit(pipeline).await;
        link.assert_late_commit_is_not_run(ending, &lock, commit)
            .await;
    }))
    .await;
}

#[tokio::test]
async fn p17_a_late_commit_is_not_run_in_a_cluster() {
    let cluster = Cluster::three_masters();
    join_all(ENDINGS.map(async |ending| {
        let link = Link::to(&cluster.nodes[0]);
        let (master, proxy) = (link.server.port, link.near.port());
        let map =
            move |host: &str, port| (host.to_owned(), if port == master { proxy } else { port });
        let seed = cluster.nodes[1].url();
        let locker = builder().address_map(map).cluster([seed]).await.unwrap();
        let lock = locker.mutex(cluster.key_at(0));
        let guard = lock.lock().await.unwrap();
        let commit = async |pipeline: &Pipeline| guard.commit(pipeline).await;
        link.assert_late_commit_is_not_run(ending, &lock, commit)
            .await;
    }))
    .await;
}

/// Only the commit script calls `TIME` here, so renewals do not affect the count.
#[tokio::test]
async fn an_ordinary_commit_takes_one_request() {
    let server = Server::start();
    let builder = builder().command_timeout(DEADLINE);
    let locker = builder.connect(server.url()).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    guard.commit::<()>(&pipe()).await.unwrap();
    let before = server.calls("time");
    for _ in 0..20 {
        guard.commit::<()>(pipe().incr("n", 1)).await.unwrap();
    }
    assert_eq!(server.calls("time") - before, 20);
}

#[tokio::test]
async fn a_commit_that_keeps_expiring_fails_instead_of_being_resent_forever() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = builder().connect(proxy.url()).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    proxy.replace("EVALSHA", &["EVAL", "return {6, 1}", "0"]);
    let pipeline = pipe();
    let outcome = within(DEADLINE, "the commit ends", guard.commit::<()>(&pipeline)).await;
    assert_matches!(outcome, Err(Error::Unavailable { source, .. }) if source.to_string().contains("too late"));
}

#[tokio::test]
async fn a_commit_succeeds_although_the_last_reading_of_the_clock_is_useless() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let past = std::time::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(30);
    let time = format!("return {{'{}', '0'}}", past.as_secs());
    proxy.replace("TIME", &["EVAL", &time, "0"]);
    let locker = builder().connect(proxy.url()).await.unwrap();
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let (count,): (u64,) = guard.commit(pipe().incr("n", 1)).await.unwrap();
    assert_eq!(count, 1);
}
