//! A typo in a URL must not turn a password into part of an address or of a master's name, because
//! errors and events print those.

#![cfg(unix)]

use std::error::Error as _;
use std::os::unix::fs::symlink;

use redlease::redis::Client;
use redlease::{Error, Locker};
use testkit::Server;

use crate::common::logs;

const SECRET: &str = "Tq58Fox";

/// Strings that may have been typed instead of the `?` before an option.
const SEPARATORS: [&str; 15] = [
    "", "&", ";", "#", "/", ",", ":", " ", "\n", "%3F", "&amp;", "/&", "&db=0&", "?db=0;", "??",
];

const OPTIONS: [&str; 8] = [
    "pass=",
    "password=",
    "PASSWORD=",
    "pwd=",
    "auth=",
    "user=ann&pass=",
    "sentinel_password=",
    "pass%3D",
];

/// Returns everything that is printed for a locker, or for the error from creating it. This does
/// not connect, because a host name that contains a secret would be sent to a DNS server.
fn printed(outcome: &Result<Locker, Error>) -> String {
    let mut text = format!("{outcome:?}");
    if let Err(error) = outcome {
        text += &format!(" {error} {:?}", error.source());
    }
    text
}

fn mistyped_options() -> impl Iterator<Item = String> {
    let others = [
        "&pas=",
        ";secret=",
        "&pass:",
        "&pass",
        ";password ",
        "%3Fx=",
    ];
    let options = SEPARATORS
        .into_iter()
        .flat_map(|separator| OPTIONS.map(|option| [separator, option].concat()));
    let options = options.chain(others.map(str::to_owned));
    options.map(|option| format!("{option}{SECRET}"))
}

#[test]
fn no_typo_before_an_option_reveals_its_value() {
    logs::capture();
    let server = Server::start();
    let (socket, port) = (server.socket().display().to_string(), server.port);
    let host = format!("127.0.0.1:{port}");
    let mut leaks = Vec::new();
    let mut check = |url: &str, outcome: Result<Locker, Error>| {
        if printed(&outcome).contains(SECRET) {
            leaks.push(url.to_owned());
        }
    };
    let builder = Locker::builder;
    for option in mistyped_options() {
        for server in [
            format!("unix://{socket}"),
            format!("redis+unix://{socket}"),
            format!("redis://{host}"),
            format!("redis://{host}/0"),
            "redis://localhost".to_owned(),
            "redis://ann@localhost".to_owned(),
        ] {
            let url = format!("{server}{option}");
            check(&url, builder().connect_lazily(&url));
            check(&url, builder().cluster_lazily([&url]));
            check(&url, builder().quorum_lazily([&url, &url, &url]));
            check(&url, builder().sentinel_lazily([&url, &url], "m"));
            check(
                &url,
                builder().sentinel_lazily([format!("redis://{host}")], &url),
            );
            if let Ok(client) = Client::open(&*url) {
                check(&url, builder().connect_client_lazily(client));
            }
        }
        for deployment in [
            format!("redis+sentinel://{host}/m"),
            format!("redis+sentinel://{host}/m/1"),
            format!("redis+sentinel://{host}"),
            format!("redis-sentinel://{host}/1#m"),
            format!("redis-sentinel://{host}?sentinelMasterId=m"),
            format!("redis+cluster://{host},localhost"),
            format!("redis-cluster://{host}?node=localhost"),
            format!("redis+quorum://{host},127.0.0.1:1,localhost"),
        ] {
            let url = format!("{deployment}{option}");
            check(&url, builder().connect_lazily(&url));
        }
        let master = format!("m{option}");
        let sentinels = [format!("redis://{host}")];
        check(&master, builder().sentinel_lazily(sentinels, &master));
    }
    leaks.dedup();
    assert!(
        leaks.is_empty(),
        "no error may reveal an option's value, but {} did: {leaks:?}",
        leaks.len()
    );
    assert_eq!(logs::lines(&[SECRET]), [""; 0]);
}

#[tokio::test]
async fn credentials_in_the_path_of_a_socket_are_invalid() {
    let server = Server::start();
    let socket = server.socket().display().to_string();
    for url in [
        format!("unix://{socket}&pass={SECRET}"),
        format!("unix://{socket}&pass={SECRET}/x+y=="),
        format!("unix:///:{SECRET}@{socket}"),
        format!("unix:/ann:{SECRET}@{}", &socket[1..]),
        format!("unix:///{SECRET}@{socket}"),
    ] {
        let outcome = Locker::connect(&url).await;
        let text = printed(&outcome);
        assert!(!text.contains(SECRET), "{url}: {text}");
        assert!(matches!(outcome, Err(Error::Invalid { .. })), "{text}");
        assert!(text.contains("unix:///PATH?"), "{text}");
    }
}

#[tokio::test]
async fn an_unusable_socket_url_is_answered_with_the_form_that_works() {
    const FORM: &str = "unix:///PATH?pass=PASSWORD";
    let server = Server::with(&["--requirepass", &format!("{SECRET}&#+%")]);
    let socket = server.socket().display().to_string();
    for scheme in ["unix", "redis+unix", "valkey+unix", "UNIX"] {
        for rest in [
            format!(":{SECRET}@{socket}"),
            format!("{SECRET}@{socket}"),
            format!("ann:{SECRET}@{socket}"),
            format!(":{SECRET}@localhost{socket}"),
            format!("{socket}?pass=a#{SECRET}"),
            format!("{socket}?db={SECRET}"),
        ] {
            let url = format!("{scheme}://{rest}");
            let text = printed(&Locker::builder().connect_lazily(&url));
            assert!(text.contains(FORM), "{url}: {text}");
            assert!(!text.contains(SECRET), "{url}: {text}");
        }
    }
    let url = FORM.replace("PASSWORD", &format!("{SECRET}%26%23%2B%25"));
    let url = url.replace("/PATH", &socket) + "&user=default&db=1";
    Locker::connect(url).await.expect("the advice should work");
}

#[tokio::test]
async fn unusual_paths_and_master_names_still_work() {
    let server = Server::start();
    let folder = server.folder().display();
    // These paths do not have to exist yet.
    for path in [
        "redis@6379.sock",
        "jdk=8,os=linux/s",
        "R&D/env=prod/s",
        "passwords/a:b",
    ] {
        let locker = Locker::builder().connect_lazily(format!("unix://{folder}/{path}"));
        assert!(printed(&locker).contains(path), "{locker:?}");
    }
    for name in ["env=prod", "R&D", "passport", "a;b"] {
        let locker = Locker::builder().sentinel_lazily([server.url()], name);
        assert!(printed(&locker).contains(name), "{locker:?}");
    }
    // A path that exists is not a typo.
    symlink(server.socket(), server.folder().join("a&pass=b")).unwrap();
    let url = format!("unix://{folder}/a&pass=b");
    Locker::connect(url)
        .await
        .expect("a socket path that contains `&pass=` should work");
}
