//! Checks that `docs/observing.md` lists exactly the events, spans and metrics in the source, and
//! that the events and spans are actually emitted.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use redlease::{InMemory, Locker, blocking};
use testkit::*;
use tracing::Instrument;

use crate::common::logs;
use crate::common::waiters::*;

const CHAPTER: &str = include_str!("../../docs/observing.md");

/// An event's level, name and field names.
type Event = (String, String, BTreeSet<String>);

fn sources(folder: &Path, found: &mut Vec<String>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path: PathBuf = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(fs::read_to_string(path).unwrap());
        }
    }
}

fn all_sources() -> Vec<String> {
    let mut found = Vec::new();
    sources(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src"),
        &mut found,
    );
    found
}

fn events_in_source() -> BTreeSet<Event> {
    let mut events = BTreeSet::new();
    for text in all_sources() {
        let text = text.replace("lease_event!(", "event!(lease ");
        for call in text.split("event!(").skip(1) {
            let (level, rest) = call.split_once(',').unwrap();
            let (name, rest) = rest.split_once(',').unwrap();
            let name = name.trim().trim_matches('"').to_owned();
            let (level, rest) = match level.strip_prefix("lease ") {
                // The argument after the name in `lease_event!` supplies these fields.
                Some(level) => {
                    let (_, others) = rest.split_once(',').unwrap();
                    (level, format!("lock=, owner=, fence=, {others}"))
                }
                None => (level, rest.to_owned()),
            };
            let (fields, _message) = rest.split_once('"').unwrap();
            let fields = fields.split(',').filter_map(|field| {
                let name = field.split('=').next()?.trim();
                Some(name.trim_start_matches(['%', '?'])).filter(|name| !name.is_empty())
            });
            let fields = fields.map(str::to_owned).collect();
            events.insert((level.trim().to_uppercase(), name, fields));
        }
    }
    events
}

/// Returns the cells of every table row in the chapter.
fn rows() -> impl Iterator<Item = Vec<&'static str>> {
    let rows = CHAPTER.lines().filter_map(|line| line.strip_prefix("| "));
    rows.map(|row| row.split(" | ").map(str::trim).collect())
}

/// Returns the parts of `cell` that are enclosed in backticks.
fn quoted(cell: &str) -> BTreeSet<String> {
    cell.split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

#[test]
fn the_guide_lists_exactly_the_events_in_the_source() {
    let sections = CHAPTER.split("\n#### ").skip(1);
    let listed = sections.flat_map(|section| {
        let (level, table) = section.split_once('\n').unwrap();
        let rows = table.lines().filter_map(|row| row.strip_prefix("| `"));
        rows.map(move |row| {
            let (name, cells) = row.split_once("` | ").unwrap();
            let (fields, _notes) = cells.split_once('|').unwrap();
            (level.to_owned(), name.to_owned(), quoted(fields))
        })
    });
    let listed: BTreeSet<Event> = listed.collect();
    let logged = events_in_source();
    assert!(
        logged.len() > 20,
        "expected to find more than 20 events in the source"
    );
    let names: BTreeSet<_> = logged.iter().map(|(_, name, ..)| name).collect();
    assert_eq!(
        names.len(),
        logged.len(),
        "every event must have a unique name"
    );
    let missing: Vec<_> = logged.difference(&listed).collect();
    let surplus: Vec<_> = listed.difference(&logged).collect();
    assert!(
        missing.is_empty() && surplus.is_empty(),
        "events missing from the guide: {missing:#?}, events only in the guide: {surplus:#?}"
    );
}

#[test]
fn the_guide_lists_exactly_the_spans_in_the_source() {
    let section = CHAPTER.split("### Spans").nth(1).unwrap();
    let section = section.split("### ").next().unwrap();
    let listed = section.lines().filter(|line| line.starts_with("| `"));
    let listed: BTreeSet<String> = listed
        .flat_map(|row| quoted(row).into_iter().next())
        .collect();
    let opened: BTreeSet<String> = all_sources()
        .iter()
        .flat_map(|text| text.split("open!(\"").skip(1))
        .map(|call| call.split('"').next().unwrap().to_owned())
        .collect();
    assert!(!opened.is_empty(), "expected to find spans in the source");
    assert_eq!(listed, opened);
}

#[test]
fn the_guide_lists_exactly_the_metrics_in_the_source() {
    let listed = rows().filter(|cells| cells[0].starts_with("`redlease_"));
    let listed: BTreeSet<_> = listed.flat_map(|cells| quoted(cells[0])).collect();
    let named: BTreeSet<String> = all_sources()
        .iter()
        .flat_map(|text| text.split("\"redlease_").skip(1))
        .map(|rest| format!("redlease_{}", rest.split('"').next().unwrap()))
        .collect();
    assert!(!named.is_empty(), "expected to find metrics in the source");
    assert_eq!(listed, named);
}

async fn logging_locker(url: &str, owner: &str) -> Locker {
    logs::capture();
    let builder = Locker::builder().owner(owner);
    builder.connect(url).await.unwrap()
}

/// Waits for a log line that contains all of `words`, and returns it.
async fn line(words: &[&str]) -> String {
    logs::until_lines(words).await.remove(0)
}

#[tokio::test]
async fn each_acquire_wait_handover_and_release_is_logged() {
    let server = Server::start();
    let one = logging_locker(&server.url(), "one").await;
    let two = logging_locker(&server.url(), "two").await;
    let key = unique_key();
    let lock = format!("lock={key} ");
    let guard = one.mutex(&key).lock().await.unwrap();
    let first = format!("owner=one fence={} ", guard.fencing_token());
    line(&[
        "the lock was acquired event=\"lock_acquired\"",
        &lock,
        &first,
        " waited=",
    ])
    .await;

    let waiter = wait_for(&two.mutex(&key));
    line(&["waiting for the lock", &lock, "owner=two holder=one"]).await;
    guard.unlock().await.unwrap();
    line(&["lock released", &lock, &first, " held="]).await;
    let guard = done(waiter).await;
    let second = format!("owner=two fence={} ", guard.fencing_token());
    line(&[
        "the lock was handed over",
        &lock,
        &second,
        "through=\"redis\"",
    ])
    .await;

    let waiter = wait_for(&two.mutex(&key));
    line(&["waiting for the lock", &lock, "owner=two holder=two"]).await;
    // The hold outlasted the handover window, so the release first checks Redis for other waiters.
    drop(guard);
    let guard = done(waiter).await;
    let third = format!("owner=two fence={} ", guard.fencing_token());
    line(&[
        "the lock was handed over",
        &lock,
        &third,
        "through=\"process\"",
    ])
    .await;

    assert!(one.mutex(&key).try_lock().await.unwrap().is_none());
    line(&["the lock was not acquired", &lock, "owner=one"]).await;
}

/// A log line includes the fields of the enclosing spans, followed by the event's own fields.
#[tokio::test]
async fn no_line_has_a_field_twice_and_all_have_one_target() {
    let server = Server::start();
    let one = logging_locker(&server.url(), "one").await;
    let two = logging_locker(&server.url(), "two").await;
    let key = unique_key();
    let request = tracing::info_span!("request", id = %key);
    let work = async {
        let guard = one.mutex(&key).lock().await.unwrap();
        let waiter = two.mutex(&key);
        let run = waiter.run(async |guard| guard.renew().await);
        let release = async {
            line(&["waiting for the lock", &key]).await;
            guard.unlock().await.unwrap();
        };
        let (outcome, ()) = tokio::join!(run, release);
        outcome.unwrap().unwrap();
    };
    work.instrument(request).await;
    line(&["run{", "close", &key]).await;
    let logged = logs::lines(&[&format!("lock={key} ")]);
    let of_caller = format!("request{{id={key}}}");
    for words in ["the lock was acquired", "waiting for", "lock released"] {
        let logged = logged.iter().find(|line| line.contains(words)).unwrap();
        assert!(logged.contains(&of_caller), "{logged}");
    }
    for line in &logged {
        assert!(line.contains(" redlease: "), "{line}");
        for field in [" lock=", " owner=", " fence=", " waited="] {
            let times = line.replace('{', " ").matches(field).count();
            assert!(times <= 1, "{field}: {line}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_is_only_logged_after_50_ms() {
    logs::capture();
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let (short, long) = (unique_key(), unique_key());
    for (key, millis) in [(&short, 45), (&long, 55)] {
        let _guard = there.mutex(key).lock().await.unwrap();
        let limit = Duration::from_millis(millis);
        assert!(here.mutex(key).try_lock_for(limit).await.unwrap().is_none());
    }
    let event = "event=\"waiting\"";
    line(&[event, &format!("lock={long} ")]).await;
    let early = logs::lines(&[event, &format!("lock={short} ")]);
    assert!(early.is_empty(), "{early:?}");
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_for_another_process_is_logged_once_a_minute() {
    logs::capture();
    let store = InMemory::new();
    let (here, there) = (store.locker(), store.locker());
    let second = Duration::from_secs(1);
    let (mutex, permit) = (unique_key(), unique_key());
    for (held, wanted) in [
        (there.mutex(&mutex), here.mutex(&mutex)),
        (there.permit(&permit, 1), here.permit(&permit, 1)),
    ] {
        let _guard = held.lock().await.unwrap();
        let waiters: Vec<_> = (0..100).map(|_| wait_for(&wanted)).collect();
        let words = ["INFO", "still waiting for the lock", held.key(), "holder="];
        let mut lines = Vec::new();
        for wait in [4 * second, 3 * second, 55 * second, 5 * second] {
            tokio::time::sleep(wait).await;
            lines.push(logs::lines(&words).len());
        }
        assert_eq!(lines, [0, 1, 1, 2], "{held:?}");
        for waiter in waiters {
            waiter.abort();
        }
    }
}

#[tokio::test]
async fn renewals_are_logged() {
    let server = Server::start();
    let locker = logging_locker(&server.url(), "renewing").await;
    let lock = locker
        .mutex(unique_key())
        .renew_every(Duration::from_millis(50));
    let guard = lock.lock().await.unwrap();
    let fence = format!("fence={} ", guard.fencing_token());
    line(&[
        "the lease was renewed",
        lock.key(),
        "owner=renewing",
        &fence,
        "took=",
    ])
    .await;
}

#[tokio::test]
async fn events_inside_run_are_in_the_span_of_its_lock() {
    logs::capture();
    let lock = Locker::in_memory().mutex(unique_key());
    let token = async |guard: &redlease::LockGuard| {
        tracing::info!("working in async");
        guard.fencing_token()
    };
    let token = lock.run(token).await.unwrap();
    let logged = line(&["working in async"]).await;
    let key = lock.key();
    assert!(logged.contains(&format!("run{{lock={key} ")), "{logged}");
    assert!(
        logged.contains(&format!(" fence={token} waited=")),
        "{logged}"
    );
}

#[test]
fn the_blocking_api_has_the_same_spans() {
    logs::capture();
    let lock = blocking::Locker::in_memory().mutex(unique_key());
    let key = lock.key();
    let routine = |guard: &blocking::LockGuard| {
        tracing::info!("working in place");
        guard.fencing_token()
    };
    let token = lock.run_checked(routine).unwrap();
    let logged = logs::lines(&["working in place", &format!("run{{lock={key} ")]);
    assert!(
        logged[0].contains(&format!(" fence={token} waited=")),
        "{logged:?}"
    );
    let guard = lock.lock().unwrap();
    assert!(lock.try_lock().unwrap().is_none());
    assert!(
        lock.try_lock_for(Duration::from_millis(1))
            .unwrap()
            .is_none()
    );
    drop(guard);
    for span in ["lock", "try_lock", "try_lock_for"] {
        let logged = logs::lines(&["close", &format!(" {span}{{lock={key} ")]);
        assert_eq!(logged.len(), 1, "{span}");
    }
}

#[tokio::test]
async fn an_outage_is_logged_once_for_all_waiters() {
    let server = Server::start();
    let locker = logging_locker(&server.url(), "patient").await;
    server.freeze();
    let waiters: Vec<_> = (0..5)
        .map(|_| wait_for(&locker.mutex(unique_key())))
        .collect();
    let name = format!("server=127.0.0.1:{} ", server.port);
    let words = ["WARN", "redis is not responding", &name, "silent="];
    line(&words).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(logs::lines(&words).len(), 1);
    server.thaw();
    for waiter in waiters {
        drop(done(waiter).await);
    }
}

#[tokio::test]
async fn an_outage_is_logged_while_a_lock_is_held() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = logging_locker(&proxy.url(), "holding").await;
    let often = Duration::from_millis(100);
    let lock = locker.mutex(unique_key()).ttl(TTL).renew_every(often);
    let guard = lock.lock().await.unwrap();
    proxy.refuse();
    let name = format!("server={} ", proxy.server());
    line(&["WARN", "redis is not responding", &name]).await;
    assert!(!guard.is_lost());
}

#[tokio::test]
async fn a_server_that_refuses_writes_is_not_logged_as_unresponsive() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = logging_locker(&proxy.url(), "refused").await;
    let refusal = "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to \
                   persist to disk. Commands that may modify the data set are disabled";
    proxy.answer("EVALSHA", refusal);
    let waiter = wait_for(&locker.mutex(unique_key()));
    let name = format!("server={} ", proxy.server());
    line(&["WARN", "redis is refusing writes", "MISCONF", &name]).await;
    let silence = logs::lines(&["is not responding", &name]);
    assert_eq!(silence, Vec::<String>::new());
    proxy.unblock_command("EVALSHA");
    drop(done(waiter).await);
}

#[tokio::test]
async fn a_refused_campaign_warns_once_even_if_not_awaited() {
    let server = Server::start();
    let locker = logging_locker(&server.url(), "candidate").await;
    let key = unique_key();
    let no_scripts = ["ACL", "SETUSER", "default", "-evalsha", "-eval"];
    server.query::<()>(&no_scripts).unwrap();
    let _campaign = locker.mutex(&key).campaign();
    let words = ["WARN", "redis refuses a campaign", &key];
    line(&words).await;
    // Wait long enough for the campaign to retry.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(logs::lines(&words).len(), 1);
}

#[tokio::test]
async fn the_warning_of_a_refused_campaign_says_that_it_pauses() {
    let server = Server::start();
    let locker = logging_locker(&server.url(), "candidate").await;
    let key = unique_key();
    server.command::<()>(&["RPUSH", &key, "data"]);
    let campaign = locker.mutex(&key).campaign();
    let outcome = campaign.elected().await;
    assert!(matches!(outcome, Err(redlease::Error::Refused { .. })));
    let warning = line(&["WARN", "campaign_refused", &key]).await;
    assert!(warning.contains("pauses until the next call"), "{warning}");
}

#[tokio::test]
async fn a_campaign_with_an_invalid_option_warns_even_if_not_awaited() {
    logs::capture();
    let key = unique_key();
    let _campaign = Locker::in_memory().mutex(&key).owner("web-1\n").campaign();
    line(&[
        "WARN",
        "a campaign ended with an error",
        &key,
        "owner=web-1\\n ",
        "cause=",
    ])
    .await;
}

#[tokio::test]
async fn a_short_outage_is_not_logged() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    let locker = logging_locker(&proxy.url(), "patient").await;
    proxy.refuse();
    let waiter = wait_for(&locker.mutex(unique_key()));
    tokio::time::sleep(Duration::from_millis(300)).await;
    proxy.pass();
    drop(done(waiter).await);
    let words = [
        "redis is not responding",
        &format!("server={} ", proxy.server()),
    ];
    assert_eq!(logs::lines(&words), Vec::<String>::new());
}

#[tokio::test]
async fn an_adoption_is_logged() {
    let server = Server::start();
    let one = logging_locker(&server.url(), "giver").await;
    let two = logging_locker(&server.url(), "adopter").await;
    let guard = one.mutex(unique_key()).lock().await.unwrap();
    let lock = format!("lock={} ", guard.key());
    let first = format!("owner=giver fence={} ", guard.fencing_token());
    let lease = guard.into_lease().await.unwrap();
    line(&["lock released", &lock, &first]).await;
    let guard = two.adopt(lease).await.unwrap();
    let second = format!("owner=adopter fence={} ", guard.fencing_token());
    line(&["DEBUG", "a lease was adopted", &lock, &second]).await;
}

/// This holds even if the lease would have expired before the reply to the release arrived.
#[tokio::test(start_paused = true)]
async fn a_timely_unlock_with_a_slow_reply_is_logged_as_released_not_lost() {
    logs::capture();
    let store = InMemory::new();
    let lock = store.locker().mutex(unique_key()).ttl(TTL / 100);
    let guard = lock.lock().await.unwrap();
    store.hang_next(1);
    guard.unlock().await.unwrap();
    let logged = logs::lines(&["lock released", lock.key()]);
    assert_eq!(logged.len(), 1, "{logged:?}");
    let logged = logs::lines(&["the lease was lost", lock.key()]);
    assert_eq!(logged, Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn the_logged_hold_time_follows_the_paused_clock() {
    logs::capture();
    let guard = Locker::in_memory().mutex(unique_key()).lock().await;
    let guard = guard.unwrap();
    let key = guard.key().to_owned();
    tokio::time::sleep(Duration::from_secs(3600)).await;
    drop(guard);
    line(&["lock released", &key, " held=3600"]).await;
}

/// An exporter that was built for a different version of `metrics` would receive nothing.
#[test]
fn the_guide_names_a_compatible_exporter_version() {
    let manifest = include_str!("../../Cargo.toml");
    let version = |name: &str| {
        let dependency = format!("\n{name} = {{ version = \"");
        let (_, rest) = manifest
            .split_once(&dependency)
            .unwrap_or_else(|| panic!("Cargo.toml should give a version for {name}"));
        rest.split('"').next().unwrap()
    };
    let exporter = version("metrics-exporter-prometheus");
    let line = format!(
        "\nmetrics-exporter-prometheus = {{ version = \"{exporter}\", default-features = false }} \
         # for metrics {}\n",
        version("metrics")
    );
    assert!(CHAPTER.contains(&line), "{line}");
}
