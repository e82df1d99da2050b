//! Real-world URLs, including options that are meant for other clients and passwords that contain
//! special characters.

use std::error::Error as _;
use std::net::TcpListener;
use std::time::Duration;

use redlease::redis::Client;
use redlease::{Error, Locker, blocking};
use testkit::{Proxy, Server, eventually, unique_key};

use crate::common::logs;

/// Passes `url` to each of the ways to create a locker, and returns the results.
async fn outcomes(url: &str, host: &str) -> Vec<Result<(), Error>> {
    let builder = || Locker::builder().command_timeout(Duration::from_millis(300));
    let blocking = blocking::Locker::builder;
    vec![
        builder().connect(url).await.map(drop),
        builder().connect_lazily(url).map(drop),
        builder().quorum([url, url, url]).await.map(drop),
        builder().quorum_lazily([url, url, url]).map(drop),
        builder().cluster([url]).await.map(drop),
        builder().cluster_lazily([url]).map(drop),
        builder().sentinel([url], "mymaster").await.map(drop),
        builder().sentinel_lazily([url], "mymaster").map(drop),
        builder().sentinel_lazily([host], url).map(drop),
        blocking().connect_lazily(url).map(drop),
        blocking().quorum_lazily([url, url, url]).map(drop),
        blocking().cluster_lazily([url]).map(drop),
        blocking().sentinel_lazily([url], "mymaster").map(drop),
    ]
}

/// Returns the `Display` and `Debug` output of an error and all of its sources.
fn text_of(error: &Error) -> String {
    let mut text = format!("{error} {error:?}");
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(" {cause} {cause:?}");
        source = cause.source();
    }
    text
}

#[tokio::test]
async fn a_misleading_url_is_invalid_and_the_error_shows_the_correct_form() {
    let server = Server::start();
    let host = format!("redis://127.0.0.1:{}", server.port);
    let socket = format!("unix://{}", server.socket().display());
    for (url, form) in [
        (format!("{host}?db=2"), "redis://HOST:PORT/DATABASE"),
        (format!("{host}/0?database=2"), "redis://HOST:PORT/DATABASE"),
        (format!("{host}?defaultDatabase=2"), "PORT/DATABASE"),
        (format!("{host}?DEFAULTDATABASE=2"), "PORT/DATABASE"),
        (format!("{host}?redis_db_number=2"), "PORT/DATABASE"),
        (format!("{host}?defaultDataBase=2"), "PORT/DATABASE"),
        (format!("{host}?usessl=true"), "rediss://"),
        (format!("{host}?TlS=true"), "rediss://"),
        (format!("{host}?enableTLS=true"), "rediss://"),
        (format!("{host}?addr=127.0.0.1:1"), "redis+cluster://"),
        (format!("{host}?Endpoints=127.0.0.1:1"), "redis://HOST:PORT"),
        (format!("{host}?redisPort=1"), "redis://HOST:PORT"),
        (format!("{host}/#2"), "redis://HOST:PORT/DATABASE"),
        (format!("{host}/?ssl=true"), "rediss://"),
        (format!("{host}/?tls"), "rediss://"),
        (format!("{host}/?ssl_cert_reqs=required"), "rediss://"),
        (format!("{host}/?password=word"), "USER:PASSWORD@HOST"),
        (format!("{host}/?user=locks"), "USER:PASSWORD@HOST"),
        (format!("{host}/?host=elsewhere"), "redis://HOST:PORT"),
        (format!("{host}/?path=/redis.sock"), "unix:///PATH"),
        (format!("{host}/?protocol=4"), "resp2 or resp3"),
        (
            format!("{host}/two"),
            "redis://USER:PASSWORD@HOST:PORT/DATABASE",
        ),
        (format!("{socket}?password=word"), "pass=PASSWORD"),
        (format!("{socket}?database=2"), "db=DATABASE"),
    ] {
        for (way, outcome) in outcomes(&url, &host).await.into_iter().enumerate() {
            let Err(error @ Error::Invalid { .. }) = outcome else {
                panic!(
                    "expected `Error::Invalid` for {url} from constructor number {way}, got \
                     {outcome:?}"
                );
            };
            let text = error.to_string();
            assert!(text.contains(form), "{url}: {text}");
        }
    }
    assert_eq!(server.calls("evalsha") + server.calls("eval"), 0);
}

#[tokio::test]
async fn a_mangled_option_is_invalid_rather_than_ignored() {
    let server = Server::start();
    let host = format!("redis://127.0.0.1:{}", server.port);
    for (options, advice) in [
        ("?family=0?wait_for_replicas=1", "with &"),
        ("?family=0;wait_for_replicas=1", "with &"),
        ("?family=0,restart_grace=60", "with &"),
        ("?family=0%26restartGrace%3D60", "with &"),
        ("?timeout=5?db=2", "with &"),
        ("?timeout=5?password=Xk9", "with &"),
        ("?family=0&amp;wait_for_replicas=1", "wait_for_replicas="),
        ("?wait_for_replica=1", "wait_for_replicas="),
        ("?wait_replicas=1", "wait_for_replicas="),
        ("?replicas=1", "wait_for_replicas="),
        ("#wait_for_replicas=1", "wait_for_replicas="),
        ("?restart_garce=Xk9", "restart_grace="),
        ("?restart_grace_period=60", "restart_grace="),
        ("?alowEviction=true", "allow_eviction="),
    ] {
        let url = format!("{host}/{options}");
        let mut outcomes = outcomes(&url, &host).await;
        let cluster = url.replace("redis:", "redis+cluster:");
        outcomes.push(Locker::builder().connect_lazily(cluster).map(drop));
        for outcome in outcomes {
            let Err(error @ Error::Invalid { .. }) = outcome else {
                panic!("expected `Error::Invalid` for {url}, got {outcome:?}");
            };
            let text = text_of(&error);
            assert!(text.contains(advice) && !text.contains("Xk9"), "{text}");
        }
    }
    for url in [
        "redis://a?read_from_replicas=true&readFrom=replica&use_replicas=1&replica=true",
        "redis://a?wait_for_ready=1&wait_timeout=5&allowAdmin=true&no_evict=on",
        "redis://a?client_name=restart-grace-test&tags=env=prod,team=R%26D",
        "redis://:a%3Fb=c@a?password=a?b=c",
    ] {
        Locker::builder().connect_lazily(url).expect(url);
    }
}

#[tokio::test]
async fn no_part_of_a_password_is_shown_however_it_is_written() {
    logs::capture();
    let server = Server::with(&["--requirepass", "right"]);
    let (host, socket) = (
        format!("127.0.0.1:{}", server.port),
        server.socket().display().to_string(),
    );
    // The first part of the password can be mistaken for a port. Bind that port, so that a
    // connection to it cannot reach anything else.
    let decoy = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let first = decoy.local_addr().unwrap().port();
    let second = "Zw31Gut";
    std::thread::spawn(move || decoy.incoming().for_each(drop));
    for sign in [
        "/", "?", "#", "@", "%", ":", "&", "=", "\\", " ", "%ff", "?x=", "/?", "@/", "@?", "@#",
    ] {
        let password = format!("{first}{sign}{second}");
        for url in [
            format!("redis://localhost:{password}@{host}/"),
            format!("redis://:{password}@{host}/"),
            format!("redis://{password}@{host}"),
            format!("redis://localhost%3A{first}{second}%40{host}"),
            format!("localhost:{password}@{host}"),
            format!("unix://{socket}?pass={password}"),
            format!("unix://{socket}?user=default&pass={password}"),
            format!("unix://:{password}@{socket}"),
        ] {
            let outcomes = outcomes(&url, &format!("redis://{host}")).await;
            for error in outcomes.into_iter().filter_map(Result::err) {
                let text = text_of(&error);
                let is_shown = text.contains(&first.to_string()) || text.contains(second);
                assert!(!is_shown, "{url}: {text}");
            }
        }
    }
    for part in [&format!("localhost:{first}"), second] {
        assert_eq!(logs::lines(&[part]), [""; 0]);
    }
}

/// The parser's own test covers many more passwords. This one checks that they do not leak into
/// real connection errors, the logs, or a locker's `Debug` output.
#[tokio::test]
async fn no_part_of_a_password_is_shown_in_the_url_of_a_deployment() {
    logs::capture();
    let servers = [(); 3].map(|()| Server::with(&["--requirepass", "right"]));
    let hosts = servers
        .each_ref()
        .map(|it| format!("127.0.0.1:{}", it.port));
    let hosts = hosts.join(",");
    let signs = [",", "@", "/", "#", "?", ":", "&", "=", "%", " ", "\n", ";"];
    let mut random = fastrand::Rng::with_seed(7);
    for _ in 0..40 {
        let mut sign = || signs[random.usize(..signs.len())];
        let password = format!("Xk9{}Xk9{}Xk9", sign(), sign());
        for url in [
            format!("redis+sentinel://:{password}@{hosts}/m"),
            format!("redis+sentinel://{hosts}/m?sentinel_password={password}"),
            format!("redis-sentinel://ann:{password}@{hosts}#m"),
            format!("redis+cluster://:{password}@{hosts}"),
            format!("redis+quorum://ann:{password}@{hosts}/1?tag=a"),
            format!("redis://:{password}@{hosts}"),
        ] {
            let error = Locker::connect(&url)
                .await
                .expect_err("connecting with a wrong password should fail");
            let lazy = Locker::builder().connect_lazily(&url);
            let text = format!("{} {lazy:?}", text_of(&error));
            assert!(!text.contains("Xk9"), "{url}: {text}");
        }
    }
    assert_eq!(logs::lines(&["Xk9"]), [""; 0]);
}

/// Redis quotes the arguments of an unknown command in its error reply.
#[tokio::test]
async fn a_password_that_the_server_quotes_is_not_shown() {
    logs::capture();
    let without = |command| ["--rename-command", command, ""];
    let server = Server::with(&[without("AUTH"), without("HELLO")].concat());
    let host = format!("127.0.0.1:{}", server.port);
    // The second password makes the reply to `HELLO` look like a transient error.
    for password in ["Qv83Hen", "Qv83Hen-BUSY"] {
        let url = format!("redis://ann:{password}@{host}/");
        let outcomes = outcomes(&url, &format!("redis://{host}")).await;
        for error in outcomes.into_iter().filter_map(Result::err) {
            assert!(!text_of(&error).contains("Qv83Hen"), "{error:?}");
        }
        let builder = Locker::builder().command_timeout(testkit::DEADLINE);
        let error = builder
            .connect(&url)
            .await
            .expect_err("connecting should fail when the server rejects the login");
        assert!(text_of(&error).contains("AUTH"), "{error:?}");
    }
    assert_eq!(logs::lines(&["Qv83Hen"]), [""; 0]);
}

#[test]
fn a_url_parser_error_is_not_exposed_as_the_source() {
    let locker = Locker::builder().connect_lazily("redis://:%ff@127.0.0.1:1/");
    let error = locker.expect_err("a password that is not UTF-8 should be rejected");
    assert!(error.source().is_none(), "{error:?}");
}

#[test]
fn a_password_that_looks_like_a_port_and_an_option_is_invalid() {
    let locker = Locker::builder().connect_lazily("redis://default:1234?a=b@redis");
    let error =
        locker.expect_err("a URL whose password would be parsed as a port should be rejected");
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
}

#[tokio::test]
async fn a_percent_encoded_password_works() {
    let server = Server::with(&["--requirepass", "1/2?3#4@5%6"]);
    let host = format!("127.0.0.1:{}", server.port);
    let url = format!("redis://:1%2F2%3F3%234%405%256@{host}/");
    Locker::connect(url)
        .await
        .expect("a percent-encoded password should be accepted");
}

#[tokio::test]
async fn harmless_urls_work_and_ignored_options_cause_a_warning() {
    logs::capture();
    let server = Server::start();
    let host = format!("127.0.0.1:{}", server.port);
    let socket = server.socket().display().to_string();
    let ignored = || logs::lines(&["the redis url has options", &host]).len();
    for (url, warnings) in [
        (format!("redis://{host}"), 0),
        (format!(" valkey://{host}//\n"), 0),
        (format!("redis://{host}/0?protocol=2#"), 0),
        (format!("redis://{host}/?protocol=resp3"), 0),
        (format!("redis://default@{host}"), 0),
        (format!("redis://:@{host}"), 0),
        (format!("unix://{socket}?db=0&protocol=resp2"), 0),
        (format!("redis+unix://{socket}"), 0),
        (format!("redis://{host}/?timeout=5&max_connections=9"), 1),
        (format!("redis://{host}/2?db=2"), 1),
        (format!("redis://{host}/2?defaultDatabase=2&addr={host}"), 1),
        (
            format!(
                "redis://{host}?socket_timeout=5&socket_read_size=9&node_timeout=1s&transport=tcp&standby=false&loadBalance=True"
            ),
            1,
        ),
        (
            format!("redis://{host}?tcp_nodelay=1&read_buffer_size=9&loadBalancer=random"),
            1,
        ),
        (
            format!("redis://{host}?ttl_seconds=30&lockTtlSecs=30&access_log=1&process_limit=4"),
            1,
        ),
        (
            format!("redis://{host}?report_interval=5&sandbox=1&loadbalance=random&observer=app"),
            1,
        ),
        (
            format!("redis://{host}/?ssl=False&ssl_cert_reqs=none&db=&sslmode=prefer"),
            1,
        ),
        (
            format!("redis://{host}?client_name=job@host:1&tag=a%40b.org"),
            1,
        ),
        (format!("redis://{host}/#insecure"), 1),
    ] {
        let before = ignored();
        let locker = Locker::connect(&url).await;
        let locker = locker.unwrap_or_else(|error| panic!("{url}: {error}"));
        let guard = locker.mutex(unique_key()).try_lock().await.unwrap();
        guard
            .expect("the lock should be free")
            .unlock()
            .await
            .unwrap();
        assert_eq!(ignored() - before, warnings, "{url}");
    }
}

#[test]
fn option_names_are_matched_by_whole_words_not_substrings() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let host = listener.local_addr().unwrap();
    let forms = [
        format!("redis://{host}"),
        format!("redis+cluster://{host}"),
        format!("redis+sentinel://{host}/mymaster"),
    ];
    let is_refused = |form: &str, option: &str| {
        let locker = Locker::builder().connect_lazily(format!("{form}?{option}"));
        matches!(locker, Err(Error::Invalid { .. }))
    };
    let harmless = "report_interval=5 sandbox=1 loadbalance=random LOADBALANCE=random observer=app \
        support=a export=1 xpath=a ghost=1 webmaster=ann readbuffer=9 ttlseconds=30 TTLSeconds=30 \
        accesslog=1 usedbytes=9 add_retries=3 addRetries=3 no_debug=1 tcpNoDelay=1 nodelay=1 \
        nodetimeout=5 transport_host=a";
    let misleading = "dB=2 dBindex=2 dbnum=2 redisDB=2 redisdb=2 defaultdatabase=2 dEfaultdAtabase=2 \
        data_base=2 hoStname=a REDIS_HOST=a TCPPort=1 ipv4Address=a startup_nodes=a startupnodes=a \
        unixsocketpath=a USESSL=true usetls=1 enabletls=1 sSlmode=require ssl.enabled=true";
    for form in &forms {
        let options = harmless.split_whitespace();
        let refused: Vec<_> = options.filter(|it| is_refused(form, it)).collect();
        assert_eq!(refused, [""; 0], "{form}");
        let options = misleading.split_whitespace();
        let ignored: Vec<_> = options.filter(|it| !is_refused(form, it)).collect();
        assert_eq!(ignored, [""; 0], "{form}");
    }
}

#[cfg(feature = "tls")]
#[test]
fn custom_ca_certificates_given_only_in_the_url_are_invalid() {
    let lazily = |options: &str| {
        let url = format!("rediss://127.0.0.1:1/?{options}");
        Locker::builder().connect_lazily(url)
    };
    let error = lazily("ssl_ca_certs=ca.pem").unwrap_err();
    assert!(error.to_string().contains("root_certificates"), "{error}");
    lazily("ssl_cert_reqs=none&ssl=true")
        .expect("a URL with `ssl_cert_reqs=none` should be accepted");
    lazily("ssl_ca_certs=/etc/ssl/certs/ca-certificates.crt")
        .expect("a URL that names the system's CA bundle should be accepted");
}

#[tokio::test]
async fn the_database_comes_from_the_url_path_or_a_sockets_db_option() {
    let server = Server::start();
    for url in [
        format!("{}2", testkit::bare(server.url())),
        format!("unix://{}?db=2", server.socket().display()),
    ] {
        let locker = Locker::connect(&url).await.unwrap();
        let _guard = locker.mutex(unique_key()).lock().await.unwrap();
        let keys: String = server.command(&["INFO", "keyspace"]);
        assert!(keys.contains("db2:") && !keys.contains("db0:"), "{keys}");
    }
}

/// Returns whether the locker is logged in as `locks`, a user that may lock `mine` but not `yours`.
async fn is_restricted_user(locker: Result<Locker, Error>) -> bool {
    let locker = locker.unwrap();
    let mine = locker.mutex("mine").lock().await;
    mine.expect("the user should be allowed to lock the key `mine`")
        .unlock()
        .await
        .unwrap();
    let yours = locker.mutex("yours").try_lock().await;
    matches!(yours, Err(Error::Refused { .. }))
}

#[tokio::test]
async fn a_user_without_a_password_logs_in_as_that_user() {
    let Some(server) = Server::with_command("ACL") else {
        return;
    };
    server.add_user("locks", &["nopass", "~mine", "~{mine}:*", "&*", "+@all"]);
    let url = format!("redis://locks@127.0.0.1:{}/", server.port);
    let socket = format!("unix://{}?user=locks", server.socket().display());
    assert!(is_restricted_user(Locker::connect(&url).await).await);
    assert!(is_restricted_user(Locker::connect(format!("{url}?protocol=resp2")).await).await);
    assert!(is_restricted_user(Locker::connect(&socket).await).await);
    let client = Client::open(&*url).unwrap();
    assert!(is_restricted_user(Locker::builder().connect_client(client).await).await);
}

#[tokio::test]
async fn a_username_is_ignored_with_a_warning_on_a_server_without_acls() {
    logs::capture();
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    // Reply as Redis 5 does.
    proxy.refuse_hello();
    proxy.answer("AUTH", "ERR wrong number of arguments for 'auth' command");
    let url = format!("redis://locks@{}/", proxy.server());
    let locker = Locker::connect(url).await.unwrap();
    let lock = locker.mutex("k");
    assert!(lock.try_lock().await.unwrap().is_some());
    eventually("the warning that the server has no users is logged", || {
        logs::count(&proxy.server(), "has no users") == 1
    })
    .await;
}
