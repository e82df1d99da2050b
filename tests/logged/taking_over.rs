//! The guide's `take_over` and `answer`, which stop a holder without a lost lease or a warning.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Error, InMemory, LockGuard, Locker};
use testkit::{DEADLINE, Proxy, Server, eventually, unique_key};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::common::logs;
use crate::common::waiters::{done, until_one_waits, within};

include!("../guide/take_over.rs");

const OUTAGE: Duration = Duration::from_millis(200);
const OWNERS: [&str; 3] = ["first-process", "second-process", "third-process"];

// Each test has its own thread.
thread_local! {
    static STARTED: Cell<usize> = const { Cell::new(0) };
    static SAVED: RefCell<Vec<(String, u64)>> = RefCell::default();
    static MAY_FINISH: RefCell<CancellationToken> = RefCell::default();
    static IS_SAVING_SLOW: Cell<bool> = const { Cell::new(false) };
}

async fn generate(text: &mut String) {
    let saved = SAVED.with_borrow(Vec::len);
    assert_eq!(
        STARTED.replace(saved + 1),
        saved,
        "P1: every earlier run must have saved its text"
    );
    text.push_str("partial");
    MAY_FINISH.with_borrow(Clone::clone).cancelled().await;
    *text = "whole".to_owned();
}

async fn save(text: String, fencing_token: u64) {
    eventually("the test lets the run save", || !IS_SAVING_SLOW.get()).await;
    SAVED.with_borrow_mut(|saved| saved.push((text, fencing_token)));
}

type Run = JoinHandle<Result<(), Error>>;

/// Three processes that answer the messages of one conversation.
struct Chat {
    name: String,
    lockers: [Locker; 3],
    /// Connects the process with this number to the store, or cuts it off.
    set_available: Box<dyn Fn(usize, bool) + Send + Sync>,
}

impl Chat {
    fn in_memory() -> Self {
        logs::capture();
        let store = InMemory::new();
        let lockers =
            OWNERS.map(|owner| Locker::builder().owner(owner).in_memory_on(&store).unwrap());
        Self {
            name: new_name(),
            lockers: lockers.clone(),
            set_available: Box::new(move |number, is_available| {
                store.set_available_for(&lockers[number], is_available);
            }),
        }
    }

    /// Only the second process, which may crash, gets `second_ttl`.
    fn on(server: &Server, options: &str, second_ttl: Duration) -> Self {
        logs::capture();
        let links = [(); 3].map(|()| Proxy::in_front_of(server.port));
        let locker = |(number, ttl): (usize, Duration)| {
            let builder = Locker::builder()
                .owner(OWNERS[number])
                .ttl(ttl)
                .command_timeout(DEADLINE);
            builder
                .connect_lazily(links[number].url() + options)
                .unwrap()
        };
        Self {
            name: new_name(),
            lockers: [(0, DEADLINE), (1, second_ttl), (2, DEADLINE)].map(locker),
            set_available: Box::new(move |number, is_available| {
                if is_available {
                    links[number].pass();
                } else {
                    links[number].refuse();
                }
            }),
        }
    }

    fn send(&self, number: usize) -> Run {
        let (locker, name) = (self.lockers[number].clone(), self.name.clone());
        tokio::spawn(async move { answer(&locker, &name).await })
    }

    /// Starts a run on the first process, and has the second one wait for it while it is unable to save.
    async fn interrupt(&self) -> (Run, Run) {
        let first = self.send(0);
        until_started(1).await;
        IS_SAVING_SLOW.set(true);
        let second = self.send(1);
        until_one_waits(&self.lockers[0].mutex(&self.name)).await;
        (first, second)
    }

    /// Lets the last of `runs` runs finish, and checks that the earlier ones saved a partial text.
    async fn finish(&self, runs: usize, pending: impl IntoIterator<Item = Run>) {
        IS_SAVING_SLOW.set(false);
        until_started(runs).await;
        MAY_FINISH.take().cancel();
        for outcome in join_all(pending.into_iter().map(done)).await {
            outcome.unwrap();
        }
        STARTED.set(0);
        let (texts, tokens): (Vec<_>, Vec<_>) = SAVED.take().into_iter().unzip();
        assert_eq!(texts, [vec!["partial"; runs - 1], vec!["whole"]].concat());
        assert!(tokens.is_sorted_by(|a, b| a < b), "P8: {tokens:?}");
    }

    /// Leaves out the warnings that RESP2 and the test's outage cause in any program.
    fn warnings(&self) -> Vec<String> {
        let expected = ["no_pushes", "server_silent"];
        let mut warnings = logs::lines(&[" WARN ", &self.name]);
        warnings.retain(|line| !expected.iter().any(|event| line.contains(event)));
        warnings
    }

    async fn survives_everything_but_a_crash(&self) {
        // Messages that arrive together, in different processes or in the same one.
        for numbers in [[0, 1, 2], [0, 0, 0]] {
            self.finish(3, numbers.map(|number| self.send(number)))
                .await;
        }

        let (first, cancelled) = self.interrupt().await;
        cancelled.abort();
        self.finish(2, [first, self.send(2)]).await;

        let (first, second) = self.interrupt().await;
        (0..3).for_each(|number| (self.set_available)(number, false));
        IS_SAVING_SLOW.set(false);
        sleep(OUTAGE).await;
        (0..3).for_each(|number| (self.set_available)(number, true));
        self.finish(2, [first, second]).await;

        let run = self.send(0);
        until_started(1).await;
        let stop_button = take_over(&self.lockers[1], &self.name);
        drop(
            within(DEADLINE, "the run stops", stop_button)
                .await
                .unwrap(),
        );
        self.finish(2, [run, self.send(1)]).await;

        for locker in &self.lockers {
            locker.close(DEADLINE).await.unwrap();
        }
        assert_eq!(self.warnings(), [""; 0]);
    }

    async fn survives_a_crashed_requester(&self) {
        let (first, crashed) = self.interrupt().await;
        (self.set_available)(1, false);
        crashed.abort();
        self.finish(2, [first, self.send(2)]).await;

        // A process that has really crashed cannot report its own outage.
        let mut warnings = self.warnings();
        warnings.retain(|line| !line.contains(OWNERS[1]));
        assert_eq!(warnings, [""; 0]);
    }
}

/// Returns a name that is not the start of any other test's key.
fn new_name() -> String {
    unique_key() + ":chat"
}

async fn until_started(runs: usize) {
    eventually(&format!("{runs} runs have started"), || {
        STARTED.get() >= runs
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_the_last_run_finishes_in_memory() {
    Chat::in_memory().survives_everything_but_a_crash().await;
    Chat::in_memory().survives_a_crashed_requester().await;
}

#[tokio::test]
async fn only_the_last_run_finishes_on_redis() {
    let server = Server::start();
    Chat::on(&server, "", DEADLINE)
        .survives_everything_but_a_crash()
        .await;
}

#[tokio::test]
async fn only_the_last_run_finishes_over_resp2() {
    let server = Server::start();
    Chat::on(&server, "&protocol=resp2", DEADLINE)
        .survives_everything_but_a_crash()
        .await;
}

#[tokio::test]
async fn a_crashed_requester_only_delays_the_next_one_on_redis() {
    let server = Server::start();
    let ttl = Duration::from_secs(3);
    Chat::on(&server, "", ttl)
        .survives_a_crashed_requester()
        .await;
}

/// The request is still in the store when the new holder starts to watch.
#[tokio::test(start_paused = true)]
async fn a_run_ignores_its_own_request_and_lasts_through_an_outage() {
    let store = InMemory::new();
    let (locker, name) = (store.locker(), new_name());
    let (_guard, asked_to_stop) = take_over(&locker, &name).await.unwrap();
    let mut asked_to_stop = Box::pin(asked_to_stop);
    assert!(timeout(DEADLINE, &mut asked_to_stop).await.is_err());
    store.set_available(false);
    assert!(timeout(10 * OUTAGE, &mut asked_to_stop).await.is_err());
    store.set_available(true);
    assert!(timeout(DEADLINE, asked_to_stop).await.is_err());
}
