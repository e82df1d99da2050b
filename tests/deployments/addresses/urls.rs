//! Deployment URLs, tested against real servers. The conformance suite also uses them.

use std::error::Error as _;

use redlease::{Builder, Error, Locker, blocking};
use testkit::{
    DEADLINE, Launch, MASTER, SentinelOptions, Sentinels, Server, Servers, report_skip, unique_key,
};

use crate::common::stores::hosts;

/// Contains every character that has a special meaning in a URL.
const PASSWORD: &str = "a,b@c/d#e?f&g%h";
const ENCODED: &str = "a,b%40c%2Fd%23e%3Ff%26g%25h";

/// Returns a builder that tolerates a busy machine.
fn builder() -> Builder {
    Locker::builder().command_timeout(DEADLINE)
}

fn one_sentinel() -> Sentinels {
    Sentinels::with(&SentinelOptions {
        replicas: 0,
        sentinels: 1,
        ..SentinelOptions::default()
    })
}

/// Acquires a lock through `url`, and asserts that its key is in the given database of `server`.
async fn assert_locks_in(url: &str, server: &Server, database: &str) {
    let locker = builder().connect(url).await;
    let locker = locker.unwrap_or_else(|error| panic!("{url}: {error:?}"));
    let guard = locker.mutex(unique_key()).lock().await.unwrap();
    let mut connection = server.client();
    let select = redlease::redis::cmd("SELECT").arg(database).take();
    select.exec(&mut connection).unwrap();
    let get = redlease::redis::cmd("GET").arg(guard.key()).take();
    let value: Option<String> = get.query(&mut connection).unwrap();
    assert_eq!(value.as_deref(), Some(guard.value()), "{url}");
}

async fn refusal(url: &str) -> String {
    match builder().connect(url).await {
        Err(error @ Error::Refused { .. }) => error
            .source()
            .expect("the error should have a source")
            .to_string(),
        other => panic!("{url}: {other:?}"),
    }
}

#[tokio::test]
async fn sentinel_urls_in_our_format_and_in_freds_and_lettuces_reach_the_master() {
    let set = one_sentinel();
    let host = hosts(&set.urls());
    for (url, database) in [
        (format!("redis+sentinel://{host}/{MASTER}"), "0"),
        (format!("VALKEY+SENTINEL://{host}/{MASTER}/2\n"), "2"),
        (format!("redis-sentinel://{host}/3#{MASTER}"), "3"),
        (
            format!("redis-sentinel://{host}/4?node={host}&sentinelServiceName={MASTER}"),
            "4",
        ),
    ] {
        assert_locks_in(&url, &set.servers[0], database).await;
    }
}

#[tokio::test]
async fn the_name_of_a_master_is_percent_encoded() {
    let (set, master) = (one_sentinel(), Server::start());
    let port = master.port.to_string();
    set.sentinels[0].command::<()>(&["SENTINEL", "MONITOR", "Eu:1/ü#", "127.0.0.1", &port, "1"]);
    let url = format!("redis+sentinel://{}/Eu:1%2Fü%23/1", hosts(&set.urls()));
    assert_locks_in(&url, &master, "1").await;
}

#[tokio::test]
async fn url_credentials_apply_to_the_master_and_options_set_the_sentinel_credentials() {
    let set = one_sentinel();
    let (master, sentinel) = (&set.servers[0], &set.sentinels[0]);
    let everything = ["~*", "&*", "+@all"];
    master.add_user(
        "locks",
        &[&[&*format!(">{PASSWORD}")], &everything[..]].concat(),
    );
    let url = format!(
        "redis+sentinel://locks:{ENCODED}@{}/{MASTER}",
        hosts(&set.urls())
    );
    let locker = builder()
        .connect(&url)
        .await
        .expect("connecting should succeed");
    let clients: String = master.command(&["CLIENT", "LIST"]);
    assert!(clients.contains("user=locks"), "{clients}");
    drop(locker);

    if !sentinel.has_users() {
        return report_skip("the sentinels have no users");
    }
    sentinel.command::<()>(&["ACL", "SETUSER", "asks", "on", ">s+t&u", "&*", "+@all"]);
    sentinel.command::<()>(&["ACL", "SETUSER", "default", "resetpass", ">another"]);
    let told = refusal(&url).await;
    assert!(told.contains("sentinel_password"), "{told}");
    for options in [
        "sentinel_password=another",
        "sentinel_username=asks&sentinel_password=s+t%26u",
    ] {
        assert_locks_in(&format!("{url}?{options}"), master, "0").await;
    }
}

/// Before Redis 6.2, this is the only way to protect a sentinel, and its `AUTH` takes no user name.
#[tokio::test]
async fn a_sentinel_with_requirepass_needs_the_sentinel_password() {
    let master = Server::start();
    let port = master.port;
    let configuration = format!("requirepass pw\nsentinel monitor {MASTER} 127.0.0.1 {port} 1\n");
    let launch = Launch::with(&["--sentinel"]).configuration(configuration);
    let sentinel = launch.start().unwrap();
    let url = format!("redis+sentinel://127.0.0.1:{}/{MASTER}", sentinel.port);
    let told = refusal(&url).await;
    assert!(told.contains("sentinel_password"), "{told}");
    let told = refusal(&format!("{url}?sentinel_password=wrong")).await;
    assert!(told.contains("WRONGPASS"), "{told}");
    assert_locks_in(&format!("{url}?sentinel_password=pw"), &master, "0").await;
}

#[test]
fn the_servers_of_a_quorum_share_the_password_and_the_database_in_the_blocking_api() {
    let servers = Servers::start(3);
    for server in &servers.0 {
        server.add_user("locks", &[&format!(">{PASSWORD}"), "~*", "&*", "+@all"]);
    }
    let url = format!(
        "redis+quorum://locks:{ENCODED}@{}/5",
        hosts(&servers.urls())
    );
    let builder = || blocking::Locker::builder().command_timeout(DEADLINE);
    let one = builder().connect(&url).unwrap();
    let other = builder().connect_lazily(&url).unwrap();
    let _guard = one.mutex("job").lock().unwrap();
    assert!(other.mutex("job").try_lock().unwrap().is_none());
    let has_database = |server: &&Server| server.info(&["INFO", "keyspace"], "db5").is_some();
    assert!(servers.0.iter().filter(has_database).count() >= 2);
}

#[test]
fn invalid_deployment_urls_are_rejected_with_an_explanation() {
    let server = Server::start();
    let host = hosts(&[server.url()]);
    let all_forms =
        "redis+sentinel://HOST,HOST/MASTER, redis+cluster://HOST,HOST or redis+quorum://";
    for (url, words) in [
        ("redis+cluster://H/1", "only database 0"),
        ("redis+cluster://H?ssl=true", "rediss+cluster://"),
        ("redis+sentinel://H/m?ssl=true", "rediss+sentinel://"),
        ("redis+sentinel://H/m?db=2", "/MASTER/DATABASE"),
        ("redis+sentinel://H/m?defaultDatabase=2", "/MASTER/DATABASE"),
        ("redis+cluster://H?protocol=4", "resp2 or resp3"),
        ("redis+quorum://H", "at least 3 servers, not 1"),
        ("redis+quorum://H,H,H", "listed twice"),
        ("redis+sentinel://H,H/m", "named twice"),
        ("redis+sentinel://H/my%20master", "not the name of a master"),
        ("redis+sentinel://H/u%3Ap%40m", "not the name of a master"),
        ("redis://H,H", all_forms),
        ("redis://:p@H,redis://:p@H", all_forms),
        ("sentinel://H;sentinel://H", all_forms),
        ("sentinel://H", all_forms),
        ("redis+sentinels://H/m", all_forms),
        ("redis://u:p,q/r@H", "%2F"),
    ] {
        let outcome = Locker::builder().connect_lazily(url.replace('H', &host));
        let Err(Error::Invalid { problem, .. }) = outcome else {
            panic!("{url}: {outcome:?}");
        };
        assert!(problem.contains(words), "{url}: {problem}");
    }
    let nested = Locker::builder().cluster_lazily([format!("redis+cluster://{host}")]);
    let error = nested.expect_err("a cluster URL should be rejected as the URL of one seed");
    assert!(error.to_string().contains("`Locker::connect`"), "{error}");
}

#[tokio::test]
async fn a_wrong_scheme_is_refused_and_the_error_suggests_the_right_one() {
    let set = one_sentinel();
    let sentinel = testkit::bare(set.sentinels[0].url());
    for rest in ["", "1", "1?protocol=resp2"] {
        let told = refusal(&format!("{sentinel}{rest}")).await;
        assert!(told.contains("redis+sentinel://"), "{rest}: {told}");
    }
    let master = hosts(&[set.servers[0].url()]);
    let told = refusal(&format!("redis+cluster://{master}")).await;
    assert!(told.contains("a redis:// url"), "{told}");
}
