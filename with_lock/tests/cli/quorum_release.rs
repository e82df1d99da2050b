//! `release --force` on a quorum whose servers are late or disagree.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::{Mode, Proxy, Server, Servers, eventually_blocking};

use crate::common::{End, Running, ask, end_of, with_lock};
use crate::failures::check;
use crate::operators::held;

const UUID: &str = "550e8400-e29b-41d4-a716-446655440000";
const DATA: [&str; 2] = ["SET job session", "HSET job field value"];

/// Three servers, each behind a proxy.
struct Quorum {
    servers: Servers,
    links: Vec<Proxy>,
}

impl Quorum {
    fn start() -> Self {
        let servers = Servers::start(3);
        let link = |server: &Server| Proxy::in_front_of(server.announced_port());
        let links = servers.0.iter().map(link).collect();
        Self { servers, links }
    }

    /// Gives the key on the first servers to one of `owners` each.
    fn grant(&self, owners: &[&str]) {
        for (server, owner) in self.servers.0.iter().zip(owners) {
            let _: () = server.command(&["SET", "job", &format!("{UUID}:{owner}")]);
        }
    }

    fn start_release(&self, options: &str) -> Running {
        let line = format!("release --force --quorum {options} job");
        let urls: Vec<_> = self.links.iter().map(Proxy::url).collect();
        Running::start(with_lock(&self.servers.0[0], &line).env("REDIS_URL", urls.join(" ")))
    }

    fn release(&self, options: &str) -> End {
        self.start_release(options).end()
    }

    fn keys(&self) -> usize {
        let servers = self.servers.0.iter();
        servers.filter(|server| server.exists("job")).count()
    }
}

/// Only the scripts for a forced release get this argument.
fn is_release(request: &[&str]) -> bool {
    request.contains(&"quorum")
}

fn refuse_checks(request: &[&str]) -> Option<String> {
    let is_check = request[0].starts_with("EVAL") && !is_release(request);
    is_check.then(|| "BUSY Redis is busy running a script".to_owned())
}

fn refuse_releases(request: &[&str]) -> Option<String> {
    is_release(request).then(|| "BUSY Redis is busy running a script".to_owned())
}

#[test]
fn data_survives_on_a_server_whose_check_fails_and_which_then_answers() {
    for data in DATA {
        let quorum = Quorum::start();
        // With only one copy of the lock, the release has to wait for the third server's reply.
        quorum.grant(&["web-1"]);
        let _: () = ask(&quorum.servers.0[2], data);
        quorum.links[2].set_filter(refuse_checks);
        let end = quorum.release("");
        assert!(quorum.servers.0[2].exists("job"), "{data}: {end:?}");
        assert_eq!((end.code, quorum.keys()), (Some(0), 1), "{data}: {end:?}");
    }
}

#[test]
fn nothing_is_deleted_unless_a_majority_was_checked() {
    for data in DATA {
        let quorum = Quorum::start();
        quorum.grant(&["web-1"]);
        for server in 1..3 {
            let _: () = ask(&quorum.servers.0[server], data);
            quorum.links[server].set_filter(refuse_checks);
        }
        for options in ["", "--foreign"] {
            check(&quorum.release(options), 69, "2 are needed");
            assert_eq!(quorum.keys(), 3, "{data} {options}");
        }
    }
}

#[test]
fn a_check_that_times_out_is_repeated() {
    for (value, code, keys) in [("session", 77, 3), (&format!("{UUID}:web-1"), 0, 0)] {
        let quorum = Quorum::start();
        for (server, link) in quorum.servers.0.iter().zip(&quorum.links) {
            let _: () = server.command(&["SET", "job", value]);
            link.hold();
        }
        let running = quorum.start_release("");
        eventually_blocking("with_lock has connected", || quorum.links[2].accepted() > 0);
        // The stall has to outlast the timeout of 1 s.
        std::thread::sleep(Duration::from_millis(1500));
        quorum.links.iter().for_each(Proxy::pass);
        let end = running.end();
        assert_eq!((end.code, quorum.keys()), (Some(code), keys), "{end:?}");
    }
}

#[test]
fn the_holder_is_stopped_and_a_waiter_with_the_same_label_gets_the_lock() {
    let quorum = Quorum::start();
    let urls = quorum.servers.urls().join(" --url ");
    let line = format!("--quorum --url {urls} --owner cron job");
    let first = &quorum.servers.0[0];
    let holder = held(first, &line);
    let next = Running::start(with_lock(first, &line).args(["--", "echo", "next"]));
    eventually_blocking("the second run is queued", || {
        let mut servers = quorum.servers.0.iter();
        servers.any(|server| server.exists("{job}:lock-queue"))
    });
    assert_eq!(quorum.release("").stdout, "released\n");
    assert_eq!(holder.end().code, Some(74));
    assert_eq!(next.end().stdout, "next\n");
}

#[test]
fn two_owners_are_released_while_the_third_server_is_down() {
    let quorum = Quorum::start();
    quorum.grant(&["web-1", "web-2"]);
    quorum.links[2].refuse();
    let end = quorum.release("");
    check(&end, 0, "held by web-1");
    check(&end, 0, "held by web-2");
    assert_eq!((&*end.stdout, quorum.keys()), ("released\n", 0));
}

#[test]
fn three_owners_without_a_majority_are_released() {
    let quorum = Quorum::start();
    quorum.grant(&["web-1", "web-2", "web-3"]);
    let end = quorum.release("");
    assert_eq!((&*end.stdout, quorum.keys()), ("released\n", 0), "{end:?}");
}

#[test]
fn each_owner_is_released_once_and_the_majority_last() {
    static RELEASED: Mutex<Vec<String>> = Mutex::new(Vec::new());
    for owners in [["a", "a", "b"], ["a", "b", "b"]] {
        let quorum = Quorum::start();
        quorum.grant(&owners);
        // With the minority's server refusing, each release has to wait for the second server.
        let minority = if owners[1] == "a" { 2 } else { 0 };
        quorum.links[minority].set_filter(refuse_releases);
        quorum.links[1].set_filter(|request| {
            let mode = request.iter().position(|word| *word == "quorum")?;
            if request[0] == "EVALSHA" {
                let owner = *request.get(mode + 1)?;
                RELEASED.lock().unwrap().push(owner.to_owned());
            }
            None
        });
        let end = quorum.release("");
        assert_eq!(end.stdout, "released\n", "{end:?}");
        assert!(end.stderr.contains("may remain on 1 of"), "{end:?}");
        let released = std::mem::take(&mut *RELEASED.lock().unwrap());
        assert_eq!(released, [owners[minority], owners[1]]);
    }
}

#[test]
fn a_key_on_a_distant_minority_is_deleted_before_with_lock_exits() {
    let quorum = Quorum::start();
    quorum.grant(&["web-1"]);
    quorum.links[0].set(Mode::Delay(Duration::from_millis(30)), Mode::Pass);
    let end = quorum.release("");
    assert_eq!((&*end.stdout, quorum.keys()), ("was free\n", 0), "{end:?}");
}

#[test]
fn a_release_that_fails_on_a_majority_is_an_error() {
    let quorum = Quorum::start();
    quorum.grant(&["web-1"; 3]);
    for link in &quorum.links[1..] {
        link.set_filter(refuse_releases);
    }
    check(&quorum.release(""), 69, "2 are needed");
}

#[test]
fn a_failed_release_is_an_error_even_if_the_lock_has_changed_hands() {
    static SERVERS: Mutex<Vec<redis::Connection>> = Mutex::new(Vec::new());
    let quorum = Quorum::start();
    quorum.grant(&["web-1"; 3]);
    for (server, link) in quorum.servers.0.iter().zip(&quorum.links) {
        SERVERS.lock().unwrap().push(server.client());
        link.set_filter(|request| {
            let refusal = refuse_releases(request)?;
            for mut server in SERVERS.lock().unwrap().drain(..) {
                redis::Cmd::set("job", format!("{UUID}:web-2"))
                    .exec(&mut server)
                    .unwrap();
            }
            Some(refusal)
        });
    }
    check(&quorum.release(""), 69, "2 are needed");
}

#[test]
fn a_value_that_arrives_after_the_check_is_left_alone() {
    static WRITES: Mutex<Vec<(redis::Connection, String)>> = Mutex::new(Vec::new());
    let next = format!("{UUID}:web-2");
    for (value, name) in [(&*next, "web-2"), ("session", "another program")] {
        let quorum = Quorum::start();
        quorum.grant(&["web-1"; 3]);
        for (server, link) in quorum.servers.0.iter().zip(&quorum.links) {
            WRITES.lock().unwrap().push((server.client(), value.into()));
            link.set_filter(|request| {
                if is_release(request) {
                    for (mut server, value) in WRITES.lock().unwrap().drain(..) {
                        redis::Cmd::set("job", value).exec(&mut server).unwrap();
                    }
                }
                None
            });
        }
        let end = quorum.release("");
        assert!(quorum.servers.all_have("job", value), "{end:?}");
        check(&end, 0, &format!("is now held by {name}"));
        assert_eq!(end.stdout, "not held by that owner\n");
    }
}

#[test]
fn a_free_lock_that_is_taken_after_the_check_was_free() {
    static SERVERS: Mutex<Vec<redis::Connection>> = Mutex::new(Vec::new());
    static SCRIPTS: AtomicUsize = AtomicUsize::new(0);
    let next = format!("{UUID}:web-2");
    // A key on a minority does not make the lock taken.
    for owners in [&[][..], &["web-1"]] {
        let quorum = Quorum::start();
        quorum.links[0].set_filter(|request| {
            // The check asks this server twice: on its own, and as part of the quorum.
            let is_script = request[0] == "EVALSHA" && request.contains(&"job");
            if is_script && SCRIPTS.fetch_add(1, Ordering::Relaxed) == 2 {
                for mut server in SERVERS.lock().unwrap().drain(..) {
                    let take = redis::Cmd::set("job", format!("{UUID}:web-2"));
                    take.exec(&mut server).unwrap();
                }
            }
            None
        });
        // On a busy machine, a query can be repeated or skipped, so that we miss the moment.
        eventually_blocking("the lock is taken right after the check", || {
            for server in &quorum.servers.0 {
                let _: () = ask(server, "DEL job");
            }
            quorum.grant(owners);
            *SERVERS.lock().unwrap() = quorum.servers.0.iter().map(Server::client).collect();
            SCRIPTS.store(0, Ordering::Relaxed);
            let end = quorum.release("");
            if !end.stderr.contains("is now held by web-2") {
                return false;
            }
            assert_eq!((end.code, &*end.stdout), (Some(0), "was free\n"), "{end:?}");
            true
        });
        assert!(quorum.servers.all_have("job", &next));
    }
}

#[test]
fn unusual_owners_are_released_with_the_documented_permissions() {
    let rule = "resetchannels -@all ~job ~{job}:fence ~{job}:lock-queue ~{job}:lock-waiters \
        ~{job}:fence-owner ~redlease-probe:* &redlease:* +evalsha +eval +time +get +set +exists \
        +pttl +pexpire +del +zadd +zrem +zrange +zpopmin +hset +hget +hdel +subscribe +publish \
        +client|tracking +client|caching +ping +info";
    let servers = Servers::start(3);
    for server in &servers.0 {
        server.add_user("locks", &Vec::from_iter(rule.split_whitespace()));
    }
    let urls = servers.urls().join(" ").replace("://", "://locks:pw@");
    let command = |line| {
        let mut command = with_lock(&servers.0[0], line);
        command.env("REDIS_URL", &urls);
        command
    };
    for owner in [" ", "a:b:", "%x.*[\\\"", "é\u{202e}", &"x".repeat(256)] {
        let mut run = command("--quorum --no-wait --hold-at-least 1h job --owner");
        assert_eq!(end_of(run.args([owner, "--", "true"])).code, Some(0));
        let end = end_of(&mut command("release --force --quorum job"));
        assert_eq!(end.stdout, "released\n", "{owner:?}: {end:?}");
        assert_eq!(servers.with_key("job"), 0, "{owner:?}");
    }
}

#[test]
fn a_value_that_only_resembles_a_mutex_needs_foreign() {
    let quorum = Quorum::start();
    for value in [
        format!("{UUID}:"),
        format!("{UUID}:{}", "x".repeat(257)),
        format!("{UUID}:a\tb"),
        format!("reader:{UUID}:web-1"),
    ] {
        for server in &quorum.servers.0 {
            let _: () = server.command(&["SET", "job", &value]);
        }
        check(&quorum.release(""), 77, "add --foreign");
        assert_eq!(quorum.keys(), 3, "{value:?}");
        assert_eq!(quorum.release("--foreign").stdout, "released\n");
        assert_eq!(quorum.keys(), 0, "{value:?}");
    }
}
