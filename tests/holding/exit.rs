//! An exiting process waits for the releases that were requested before the exit, and for nothing
//! else.
//!
//! The process under test is a second instance of this test binary. See [`child`]. In the cases
//! where the exit must not wait, `flush_timeout` is longer than the test allows the process to run.

use std::io::{self, BufRead, BufReader, Read};
use std::process::{self, Child, ChildStdout, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use redlease::blocking::{Builder, LockGuard, Locker};
use testkit::{DEADLINE, Mode, Proxy, Server, eventually_blocking, unique_key};

use crate::common::child::child_process;
use crate::common::waiters::queued;
use crate::common::watching::DAY;

const URL: &str = "REDLEASE_TEST_URL";
const OTHER_URL: &str = "REDLEASE_TEST_OTHER_URL";
const SCENARIO: &str = "REDLEASE_TEST_PART";
const SHORT_TTL: Duration = Duration::from_secs(2);
/// Longer than the default, so that a test can tell whether the setting is ignored.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Slow enough that a process that does not wait exits before its release gets through.
const SLOW: Mode = Mode::Delay(Duration::from_millis(50));
/// How long before its key expires a lease with the default TTL ends.
const DEFAULT_MARGIN: Duration = Duration::from_millis(102);
/// The scenarios in which the process loses one lock, drops another, and exits.
const AFTER_A_LOSS: [&str; 3] = ["lost", "lost, stalled subscriber", "two locks, last handle"];

/// How many more warnings the child process waits for at the very end. The lockers only give the
/// subscriber 100 ms, which is not enough on a busy machine.
static AWAITED_WARNINGS: AtomicIsize = AtomicIsize::new(0);
/// When the child process noticed its loss.
static LOST_AT: OnceLock<Instant> = OnceLock::new();

#[test]
fn the_exit_does_not_wait_for_an_expired_lease() {
    assert_exits_without_redis(&["lost, last handle", "over"]);
}

#[test]
fn an_exit_right_after_a_loss_does_not_wait_for_other_releases() {
    assert_exits_without_redis(&AFTER_A_LOSS);
}

#[test]
#[ignore = "extended: needs a prompt machine"]
fn an_exit_right_after_a_loss_ends_before_the_next_holder_starts() {
    let server = Server::start();
    for scenario in AFTER_A_LOSS {
        assert_in_one_of_three_runs(&server, scenario, |output| {
            reported(output, "since the loss") < DEFAULT_MARGIN
        });
    }
}

/// With a TTL of a day, the margin of a renewed lease would allow a wait of minutes.
#[test]
fn an_exit_stops_quickly_if_a_grant_was_lost_before_its_first_renewal() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let locker = Locker::connect(server.url()).unwrap();
    let first = locker.mutex("granted").lock().unwrap();
    let mut process = Process::start(&link, "granted");
    process.resume_until("waiting");
    eventually_blocking("the child process is queued in Redis", || {
        queued(&server, "granted") == 1
    });
    // The grant gets through, but the renewal that follows it does not.
    link.set(Mode::Hold, Mode::Pass);
    first.unlock().unwrap();
    process.finish();
}

#[test]
#[ignore = "extended: needs a prompt machine"]
fn the_exit_gives_the_subscriber_time_to_warn_about_the_keys_that_remain() {
    let server = Server::start();
    for (scenario, lockers) in [
        ("lost", 2),
        ("two locks, last handle", 1),
        ("many lockers", 20),
        ("last handle", 1),
    ] {
        assert_in_one_of_three_runs(&server, scenario, |output| {
            output.matches("release_unconfirmed").count() == lockers
        });
    }
}

#[test]
#[ignore = "extended: long real-time wait"]
fn p12_an_exit_soon_after_an_outage_releases_a_lock_that_survived_it() {
    for scenario in ["survivor", "survivor, last handle"] {
        let server = Server::start();
        let link = Proxy::in_front_of(server.port);
        let mut process = Process::start(&link, scenario);
        link.hold();
        process.resume_until("lost");
        link.set(SLOW, Mode::Pass);
        process.finish();
        assert!(!server.exists("dropped"), "{scenario}");
    }
}

#[test]
fn p12_a_loss_on_one_server_leaves_no_key_on_another() {
    let (server, other) = (Server::start(), Server::start());
    let (link, other_link) = (Proxy::in_front_of(server.port), slow_link(&other));
    let process = Process::with_two_links(&link, &other_link, "survivor, other locker");
    link.hold();
    process.finish();
    assert!(!other.exists("dropped"));
}

/// Measures CPU time because, unlike the number of remaining keys, it barely depends on the load on
/// the machine.
#[cfg(unix)]
#[test]
#[ignore = "extended: scale test"]
fn the_exit_does_not_spin_while_it_waits_for_releases() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let process = Process::start(&link, "many guards");
    link.hold();
    let spent = reported(&process.finish(), "processor time");
    assert!(spent < Duration::from_millis(250), "{spent:?}");
}

#[test]
fn p12_the_exit_waits_for_a_key_that_a_lost_guard_still_has() {
    let server = Server::start();
    let link = slow_link(&server);
    for scenario in ["max hold", "one key gone"] {
        Process::start(&link, scenario).finish();
        assert!(!server.exists("dropped"), "{scenario}");
    }
}

#[test]
fn p12_the_exit_waits_for_a_lock_that_was_acquired_after_an_outage() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let mut process = Process::start(&link, "healed");
    link.hold();
    process.resume_until("lost");
    link.set(SLOW, Mode::Pass);
    process.finish();
    assert!(!server.exists("dropped"));
}

#[test]
fn the_exit_does_not_wait_for_a_renewal() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let process = Process::start(&link, "renewing");
    link.hold_connection(0);
    eventually_blocking("the proxy is holding back the child's renewal", || {
        link.waiting() == 1
    });
    process.finish();
}

#[test]
fn the_exit_does_not_wait_for_guards_that_are_dropped_after_it_began() {
    let server = Server::start();
    let link = slow_link(&server);
    Process::start(&link, "busy").finish();
    assert!(!server.exists("dropped"));
}

#[test]
fn all_lockers_share_one_exit_wait_and_warn_about_unconfirmed_releases() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let process = Process::start(&link, "many lockers, awaiting warnings");
    link.hold();
    let began = Instant::now();
    let printed = process.finish();
    let waited = began.elapsed();
    assert!(
        waited >= FLUSH_TIMEOUT,
        "the exit should wait for flush_timeout, but took {waited:?}"
    );
    assert_eq!(
        printed.matches("release_unconfirmed").count(),
        20,
        "{printed}"
    );
}

#[test]
fn dropping_the_last_handle_warns_if_a_release_times_out() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    let process = Process::start(&link, "last handle, awaiting warnings");
    link.hold();
    let printed = process.finish();
    assert_eq!(
        printed.matches("release_unconfirmed").count(),
        1,
        "{printed}"
    );
    assert!(printed.contains("lock=dropped"), "{printed}");
}

#[test]
fn p12_a_leader_that_steps_down_and_exits_leaves_no_key() {
    let server = Server::start();
    let link = Proxy::in_front_of(server.port);
    // Longer than a candidate waits before it campaigns again.
    link.set(Mode::Pass, Mode::Delay(Duration::from_millis(200)));
    for _ in 0..3 {
        Process::start(&link, "step down").finish();
        assert!(!server.exists("leader"));
    }
}

/// Runs a process for each scenario concurrently, and asserts that it exits although its link has
/// gone silent.
fn assert_exits_without_redis(scenarios: &[&str]) {
    let server = Server::start();
    thread::scope(|scope| {
        for scenario in scenarios {
            scope.spawn(|| {
                let link = Proxy::in_front_of(server.port);
                let process = Process::start(&link, scenario);
                link.hold();
                process.finish();
            });
        }
    });
}

/// Runs a process whose link goes silent, and checks its output. It gets three attempts, because a
/// loaded machine can occasionally miss a deadline of a few milliseconds.
fn assert_in_one_of_three_runs(
    server: &Server,
    scenario: &str,
    is_expected: impl Fn(&str) -> bool,
) {
    let mut outputs = Vec::new();
    for _ in 0..3 {
        let link = Proxy::in_front_of(server.port);
        let process = Process::start(&link, scenario);
        link.hold();
        let output = process.finish();
        if is_expected(&output) {
            return;
        }
        outputs.push(output);
    }
    panic!("{scenario}: {outputs:#?}");
}

/// Parses a duration that the child process printed with [`report`].
fn reported(output: &str, name: &str) -> Duration {
    let micros = output.lines().find_map(|line| line.strip_prefix(name));
    let micros = micros.unwrap_or_else(|| panic!("the child should report {name:?}: {output}"));
    Duration::from_micros(micros.trim().parse().unwrap())
}

fn slow_link(server: &Server) -> Proxy {
    let link = Proxy::in_front_of(server.port);
    link.set(SLOW, Mode::Pass);
    link
}

/// A process that runs [`child`].
struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Process {
    /// Starts the process, and returns once it holds its locks.
    fn start(link: &Proxy, scenario: &str) -> Self {
        Self::with_two_links(link, link, scenario)
    }

    fn with_two_links(link: &Proxy, other_link: &Proxy, scenario: &str) -> Self {
        let mut command = child_process(module_path!());
        command.env(OTHER_URL, other_link.url());
        command.env(URL, link.url()).env(SCENARIO, scenario);
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut process = Self { child, output };
        process.read_until("held");
        process
    }

    fn resume_until(&mut self, words: &str) {
        drop(self.child.stdin.take());
        self.read_until(words);
    }

    fn read_until(&mut self, words: &str) {
        let mut lines = self.output.by_ref().lines();
        assert!(
            lines.any(|line| line.unwrap() == words),
            "the child process should print the line {words:?}"
        );
    }

    /// Lets the process continue until it exits, and returns its output.
    fn finish(mut self) -> String {
        drop(self.child.stdin.take());
        let has_ended = || self.child.try_wait().unwrap().is_some();
        eventually_blocking("the child process exits", has_ended);
        assert!(self.child.wait().unwrap().success());
        let mut printed = String::new();
        self.output.read_to_string(&mut printed).unwrap();
        printed
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "the main of a child process"]
fn child() {
    let (Ok(url), Ok(scenario)) = (std::env::var(URL), std::env::var(SCENARIO)) else {
        return;
    };
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    let stalls = scenario == "lost, stalled subscriber";
    let this_thread = thread::current().id();
    let subscriber = subscriber.with_writer(move || {
        if stalls && thread::current().id() != this_thread {
            thread::sleep(DAY);
        }
        let output = io::stdout().lock();
        AWAITED_WARNINGS.fetch_sub(1, Ordering::SeqCst);
        output
    });
    subscriber.with_ansi(false).init();
    // Hooks run in reverse order, so these run after the lockers have waited.
    assert!(shutdown_hooks::add_shutdown_hook(report_times));
    assert!(shutdown_hooks::add_shutdown_hook(await_warnings));
    let builder = Locker::builder().ttl(DAY).command_timeout(4 * DEADLINE);
    let builder = builder.flush_timeout(4 * DEADLINE);
    let connect = |builder: &Builder| builder.clone().connect(&url).unwrap();
    let impatient = builder.clone().flush_timeout(FLUSH_TIMEOUT);
    match &*scenario {
        "lost" | "lost, stalled subscriber" => {
            exit_after_a_loss(&connect(&builder), &connect(&builder));
        }
        "two locks, last handle" => {
            let locker = connect(&builder);
            let _guard = locker.mutex(unique_key()).lock().unwrap();
            drop_when_lost(locker.mutex(unique_key()).ttl(SHORT_TTL).lock().unwrap());
        }
        "survivor" => {
            let locker = connect(&builder);
            outlive_a_loss(&locker, &locker);
            process::exit(0);
        }
        "survivor, last handle" => {
            let locker = connect(&builder);
            outlive_a_loss(&locker, &locker);
        }
        "survivor, other locker" => {
            let other = builder.clone().connect(std::env::var(OTHER_URL).unwrap());
            let (locker, other) = (connect(&builder), other.unwrap());
            outlive_a_loss(&locker, &other);
            process::exit(0);
        }
        "many guards" => {
            let locker = connect(&impatient);
            let guards = hold_many(&locker, 20_000);
            wait_for_the_test();
            drop(guards);
            #[cfg(unix)]
            TIME_BEFORE_EXIT.set(thread_cpu_time()).unwrap();
            process::exit(0);
        }
        "lost, last handle" => {
            let lock = connect(&builder).mutex(unique_key()).ttl(SHORT_TTL);
            drop_when_lost(lock.lock().unwrap());
        }
        "granted" => exit_after_losing_a_grant(&connect(&builder)),
        "healed" => exit_after_recovering_from_an_outage(&connect(&builder)),
        "max hold" => exit_after_max_hold(&connect(&builder)),
        "one key gone" => exit_after_losing_one_of_two_keys(&connect(&builder)),
        "over" => exit_after_lease_expiry(&connect(&builder)),
        "renewing" => exit_while_renewing(&connect(&builder)),
        "busy" => exit_while_other_threads_drop_guards(&connect(&builder)),
        "many lockers" => exit_after_drops(&[(); 20].map(|()| connect(&impatient))),
        "many lockers, awaiting warnings" => {
            let lockers = [(); 20].map(|()| connect(&impatient));
            AWAITED_WARNINGS.store(20, Ordering::SeqCst);
            exit_after_drops(&lockers);
        }
        "last handle" => {
            let _guard = connect(&impatient).mutex("dropped").lock().unwrap();
            wait_for_the_test();
        }
        "last handle, awaiting warnings" => {
            let _guard = connect(&impatient).mutex("dropped").lock().unwrap();
            AWAITED_WARNINGS.store(1, Ordering::SeqCst);
            wait_for_the_test();
        }
        "step down" => exit_after_stepping_down(&connect(&builder)),
        other => panic!("{other}"),
    }
}

#[cfg(unix)]
static TIME_BEFORE_EXIT: OnceLock<Duration> = OnceLock::new();

#[cfg(unix)]
fn thread_cpu_time() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap()
}

extern "C" fn await_warnings() {
    eventually_blocking("the warnings are logged", || {
        // The subscriber holds this lock from counting a warning until it has written it.
        let _output = io::stdout().lock();
        AWAITED_WARNINGS.load(Ordering::SeqCst) <= 0
    });
}

extern "C" fn report_times() {
    if let Some(lost_at) = LOST_AT.get() {
        report("since the loss", lost_at.elapsed());
    }
    #[cfg(unix)]
    if let Some(before) = TIME_BEFORE_EXIT.get() {
        report("processor time", thread_cpu_time() - *before);
    }
}

fn report(name: &str, time: Duration) {
    println!("\n{name} {}", time.as_micros());
}

fn wait_for_the_test() {
    println!("\nheld");
    io::stdin().read_line(&mut String::new()).unwrap();
}

/// Waits until the guard is lost, and then drops it.
fn drop_when_lost(guard: LockGuard) {
    wait_for_the_test();
    eventually_blocking("the guard reports that its lease is lost", || {
        guard.is_lost()
    });
    LOST_AT.set(Instant::now()).unwrap();
    drop(guard);
}

/// Holds a lock with a TTL of one day on `other`, loses a short lease on `locker`, and finishes its
/// work.
fn outlive_a_loss(locker: &Locker, other: &Locker) {
    let _guard = other.mutex("dropped").lock().unwrap();
    drop_when_lost(locker.mutex(unique_key()).ttl(SHORT_TTL).lock().unwrap());
    println!("lost");
    thread::sleep(Duration::from_secs(2));
}

fn hold_many(locker: &Locker, count: usize) -> Vec<redlease::LockGuard> {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let locker = redlease::Locker::from(locker.clone());
    let locks = (0..count).map(|_| locker.mutex(unique_key()));
    let acquires = locks.map(async |lock| lock.lock().await.unwrap());
    runtime.block_on(futures_util::future::join_all(acquires))
}

/// The other guards are not lost, but their releases cannot reach Redis either.
fn exit_after_a_loss(locker: &Locker, other: &Locker) {
    let others = [locker, other].map(|locker| locker.mutex(unique_key()).lock().unwrap());
    let guard = locker.mutex(unique_key()).ttl(SHORT_TTL).lock().unwrap();
    drop_when_lost(guard);
    drop(others);
    process::exit(0);
}

fn exit_after_losing_a_grant(locker: &Locker) {
    let other = locker.mutex(unique_key()).lock().unwrap();
    wait_for_the_test();
    println!("waiting");
    let guard = locker.mutex("granted").lock().unwrap();
    eventually_blocking("the guard reports that its lease is lost", || {
        guard.is_lost()
    });
    drop((guard, other));
    process::exit(0);
}

fn exit_after_lease_expiry(locker: &Locker) {
    let lock = locker.mutex(unique_key()).ttl(SHORT_TTL).auto_renew(false);
    drop_when_lost(lock.lock().unwrap());
    process::exit(0);
}

fn exit_after_recovering_from_an_outage(locker: &Locker) {
    drop_when_lost(locker.mutex(unique_key()).ttl(SHORT_TTL).lock().unwrap());
    println!("lost");
    drop(locker.mutex("dropped").lock().unwrap());
    process::exit(0);
}

fn exit_after_max_hold(locker: &Locker) {
    let lock = locker.mutex("dropped").max_hold(SHORT_TTL / 2);
    drop_when_lost(lock.lock().unwrap());
    process::exit(0);
}

fn exit_after_losing_one_of_two_keys(locker: &Locker) {
    let guard = locker.all(["dropped", "gone"]).lock().unwrap();
    locker.mutex("gone").force_release().unwrap();
    drop_when_lost(guard);
    process::exit(0);
}

fn exit_while_renewing(locker: &Locker) {
    let lock = locker.reader(unique_key());
    let _guard = lock.renew_every(Duration::from_millis(50)).lock().unwrap();
    wait_for_the_test();
    process::exit(0);
}

fn exit_while_other_threads_drop_guards(locker: &Locker) {
    let guard = locker.mutex("dropped").lock().unwrap();
    let guards = hold_many(locker, 4_000);
    wait_for_the_test();
    drop(guard);
    // Keep a release in flight at all times, for longer than the test waits.
    thread::spawn(move || {
        for guard in guards {
            drop(guard);
            thread::sleep(Duration::from_millis(10));
        }
    });
    process::exit(0);
}

fn exit_after_drops(lockers: &[Locker]) {
    let lock = |locker: &Locker| locker.mutex(unique_key()).lock().unwrap();
    let guards: Vec<_> = lockers.iter().map(lock).collect();
    wait_for_the_test();
    drop(guards);
    process::exit(0);
}

fn exit_after_stepping_down(locker: &Locker) {
    let campaign = locker.mutex("leader").campaign();
    campaign.elected().unwrap();
    wait_for_the_test();
    campaign.step_down();
    process::exit(0);
}
