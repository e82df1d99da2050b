//! An election between three candidate processes, whose leader is stopped, killed, suspended and
//! cut off.
//!
//! The test binary re-executes itself to run each candidate. See [`child`].

#![cfg(unix)]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use redlease::blocking::Locker;
use rustix::time::{ClockId, clock_gettime};
use testkit::*;

use crate::common::child::child_process;
use crate::common::watching::{Delays, owner_in};

const CHILD: &str = "REDLEASE_TEST_CANDIDATE";
const TTL: Duration = Duration::from_secs(2);
const SAMPLE_EVERY: Duration = Duration::from_millis(5);

/// Returns the time in microseconds on a clock that all processes share.
fn now() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1000
}

/// Runs a candidate until stdin is closed. It logs its own terms and the leaders that it observes.
#[test]
#[ignore = "the main of a child process"]
fn child() {
    let Ok(order) = std::env::var(CHILD) else {
        return;
    };
    let [name, url, log] = order.splitn(3, ' ').collect::<Vec<_>>()[..] else {
        panic!("{order:?}");
    };
    let mut log = File::options().append(true).open(log).unwrap();
    let lock = Locker::builder().connect_lazily(url).unwrap();
    let lock = lock.mutex("leader").owner(name).ttl(TTL);
    let (campaign, mut watch) = (lock.campaign(), lock.watch());
    let input = thread::spawn(|| std::io::stdin().lines().count());
    while !input.is_finished() {
        let term = campaign.elected_within(Duration::ZERO).unwrap();
        let before = now();
        // Ask the term rather than the campaign, which may have started another term in the
        // meantime.
        if let Some(term) = term.filter(|term| !term.has_ended()) {
            let token = term.fencing_token();
            let line = format!("leads {name} {token} {before} {}\n", now());
            log.write_all(line.as_bytes()).unwrap();
        }
        if let Ok(Some(holders)) = watch.changed_within(SAMPLE_EVERY) {
            let leader = owner_in(&holders).unwrap_or("nobody");
            let line = format!("follows {name} {leader} {}\n", now());
            log.write_all(line.as_bytes()).unwrap();
        }
    }
    campaign.resign().unwrap();
}

/// A candidate process behind its own proxy. Dropping this ends the process.
struct Candidate {
    process: Child,
    link: Proxy,
}

impl Drop for Candidate {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A period during which a candidate is known to have reported itself as the leader.
#[derive(Debug)]
struct SeenTerm {
    leader: String,
    from: u64,
    until: u64,
}

/// What the candidates have logged.
#[derive(Debug, Default)]
struct History {
    /// The terms, keyed by fencing token.
    terms: BTreeMap<u64, SeenTerm>,
    /// The leader that each candidate currently sees, and since when.
    views: BTreeMap<String, (String, u64)>,
}

struct Election {
    candidates: BTreeMap<String, Candidate>,
    started: usize,
    log: PathBuf,
    server: Server,
}

impl Election {
    fn add_candidate(&mut self) {
        self.started += 1;
        let name = format!("candidate-{}", self.started);
        let link = Proxy::in_front_of(self.server.port);
        let order = format!("{name} {} {}", link.url(), self.log.display());
        let mut command = child_process(module_path!());
        command.env(CHILD, order);
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let process = command.spawn().expect("the child process should start");
        self.candidates.insert(name, Candidate { process, link });
    }

    fn history(&self) -> History {
        let mut history = History::default();
        let log = fs::read_to_string(&self.log).unwrap();
        // The last line may be incomplete.
        for line in log[..log.rfind('\n').unwrap_or(0)].lines() {
            let number = |word: &str| word.parse::<u64>().unwrap();
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["leads", name, token, before, after] => {
                    let term = history.terms.entry(number(token)).or_insert(SeenTerm {
                        leader: name.to_owned(),
                        from: number(after),
                        until: 0,
                    });
                    term.until = number(before);
                }
                ["follows", name, leader, at] => {
                    let view = (leader.to_owned(), number(at));
                    history.views.insert(name.to_owned(), view);
                }
                _ => panic!("{line:?}"),
            }
        }
        history
    }

    /// Waits until one candidate leads and all of them agree on it. Returns the leader, and the
    /// time from its election until the last candidate saw it.
    fn until_agreed(&self) -> (String, Duration) {
        let agreement = || {
            let history = self.history();
            let term = history.terms.values().next_back()?;
            self.candidates.get(&term.leader)?;
            let mut last = 0;
            for name in self.candidates.keys() {
                let (leader, since) = history.views.get(name)?;
                last = last.max((*leader == term.leader).then_some(*since)?);
            }
            let delay = Duration::from_micros(last.saturating_sub(term.from));
            Some((term.leader.clone(), delay))
        };
        let mut agreed = None;
        eventually_blocking("all candidates name the same leader", || {
            thread::sleep(10 * SAMPLE_EVERY);
            agreed = agreement();
            agreed.is_some()
        });
        agreed.expect("the candidates should agree on a leader after the wait")
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Stopped,
    Killed,
    Suspended,
    CutOff,
}

#[test]
fn leaders_never_overlap_and_followers_see_the_new_leader_promptly() {
    let server = Server::start();
    let log = server.folder().join("election.log");
    File::create(&log).unwrap();
    let mut election = Election {
        candidates: BTreeMap::new(),
        started: 0,
        log,
        server,
    };
    let mut delays = Delays::default();
    for fault in [
        Fault::Stopped,
        Fault::Killed,
        Fault::Suspended,
        Fault::CutOff,
    ] {
        while election.candidates.len() < 3 {
            election.add_candidate();
        }
        let (name, _) = election.until_agreed();
        let mut leader = election.candidates.remove(&name).unwrap();
        match fault {
            Fault::Stopped => drop(leader.process.stdin.take()),
            Fault::Killed => leader.process.kill().unwrap(),
            Fault::Suspended => freeze(&leader.process),
            Fault::CutOff => leader.link.hold(),
        }
        let (_, delay) = election.until_agreed();
        println!("{fault:?}: all named the next leader {delay:?} after its election");
        delays.push(delay);
        match fault {
            Fault::Stopped | Fault::Killed => continue,
            Fault::Suspended => thaw(&leader.process),
            Fault::CutOff => leader.link.pass(),
        }
        election.candidates.insert(name, leader);
    }
    election.until_agreed();

    delays.assert_prompt("the followers name the next leader");
    let terms: Vec<_> = election.history().terms.into_values().collect();
    assert!(terms.len() >= 5, "expected at least 5 terms: {terms:?}");
    for pair in terms.windows(2) {
        assert!(
            pair[0].until < pair[1].from,
            "two leaders' terms must not overlap: {pair:?}"
        );
    }
}
