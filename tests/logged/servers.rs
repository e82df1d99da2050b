//! One table of servers, each of which is tested against the same rules for the default protections.
//!
//! The hosted services and Envoy are imitated by a proxy, from their documentation, their source or
//! answers that their users have published.

use std::time::Duration;

use redlease::{Builder, Locker};
use testkit::*;

use crate::common::logs;
use crate::common::overlaps::{hold, overlaps, rivals};
use crate::common::waiters::each_kind;

const DAY: Duration = Duration::from_hours(24);
const DEFAULT_TTL: Duration = Duration::from_secs(10);
const CANNOT_WAIT: &str = "cannot_wait_for_replicas";
const PROTECTIONS_OFF: &str = "protections_off";

struct Row {
    arguments: &'static [&'static str],
    /// What is taken away from a user who may do everything.
    rights: &'static str,
    query: &'static str,
    imitate: fn(&Proxy),
    is_behind_twemproxy: bool,
    /// The warning that is logged if locks do not wait for the replica.
    warning: Option<&'static str>,
    restart: Restart,
    /// The TTL in a restart. With a day, only the closed connection can tell the holder in time.
    ttl: Duration,
}

/// When a locker finds out that the server has restarted.
#[derive(PartialEq)]
enum Restart {
    /// On its next connection. The real Envoy and Redis Software can keep the old one open.
    Always,
    /// Only if it has failed to connect.
    AfterOutage,
    /// It says so instead.
    Never,
}

const STOCK: Row = Row {
    arguments: &[],
    rights: "",
    query: "",
    imitate: |_| (),
    is_behind_twemproxy: false,
    warning: None,
    restart: Restart::Always,
    ttl: DAY,
};

macro_rules! servers {
    ($($(#[$tier:meta])? $name:ident: { $($field:ident: $value:expr),* $(,)? })*) => {$(
        mod $name {
            use super::*;

            const ROW: Row = Row { $($field: $value,)* ..STOCK };

            #[tokio::test]
            $(#[$tier])?
            async fn waits_for_its_replica_or_warns() {
                ROW.assert_waits_or_warns().await;
            }

            #[tokio::test]
            $(#[$tier])?
            async fn a_lease_survives_the_death_of_the_replica() {
                ROW.assert_lease_survives().await;
            }

            #[tokio::test]
            $(#[$tier])?
            async fn closed_connections_cause_no_pause() {
                ROW.assert_no_pause().await;
            }

            #[tokio::test]
            $(#[$tier])?
            async fn an_empty_restart_gives_no_second_holder_or_a_warning_says_so() {
                ROW.assert_no_second_holder().await;
            }
        }
    )*};
}

servers! {
    stock: {}
    without_info: { rights: "-@dangerous" }
    without_wait: { rights: "-wait", warning: Some(CANNOT_WAIT) }
    without_info_and_wait: { rights: "-@dangerous -wait", warning: Some(CANNOT_WAIT) }
    without_channels: { rights: "resetchannels" }
    io_threads: { arguments: &["--io-threads", "2"] }
    io_threads_without_info: { arguments: &["--io-threads", "2"], rights: "-@dangerous" }
    hidden_interpreter: { rights: "-@dangerous resetchannels", imitate: Proxy::hide_interpreter }
    resp2: { query: "?protocol=resp2", ttl: DEFAULT_TTL }
    resp2_without_info: { query: "?protocol=resp2", rights: "-@dangerous", ttl: DEFAULT_TTL }
    without_hello: { imitate: Proxy::refuse_hello, ttl: DEFAULT_TTL }
    #[ignore = "extended: needs twemproxy"]
    twemproxy: { is_behind_twemproxy: true, warning: Some(PROTECTIONS_OFF), restart: Restart::Never }
    azure_cache: { imitate: |proxy| tell_server_section_and(proxy, "role:master") }
    upstash: { imitate: upstash, restart: Restart::AfterOutage }
    elasticache_serverless: {
        imitate: elasticache_serverless, warning: Some(CANNOT_WAIT), restart: Restart::AfterOutage
    }
    redis_software: { imitate: redis_software, warning: Some(CANNOT_WAIT) }
    envoy: { imitate: envoy, warning: Some(CANNOT_WAIT) }
}

fn tell(proxy: &Proxy, fields: &str) {
    proxy.replace("INFO", &["ECHO", &fields.replace(' ', "\r\n")]);
}

/// Reports the server's real `run_id` and uptime.
fn tell_server_section_and(proxy: &Proxy, fields: &str) {
    let script = "return redis.call('INFO', 'server') .. ARGV[1]";
    proxy.replace("INFO", &["EVAL", script, "0", &fields.replace(' ', "\r\n")]);
}

fn upstash(proxy: &Proxy) {
    let memory = "maxmemory:67108864 maxmemory_policy:noeviction";
    tell(
        proxy,
        &format!("redis_version:8.4.0 {memory} cluster_enabled:0"),
    );
    proxy.answer("CLIENT", "ERR Command is not available: 'CLIENT TRACKING'");
}

fn elasticache_serverless(proxy: &Proxy) {
    let replica = "connected_slaves:1 slave0:ip=cache,port=6380,state=online,offset=0,lag=0";
    tell(
        proxy,
        &format!("run_id:0 role:master {replica} cluster_enabled:1"),
    );
    proxy.answer("WAIT", "ERR unknown command 'wait'");
    proxy.answer("CLIENT", "ERR unknown subcommand 'tracking'");
}

fn redis_software(proxy: &Proxy) {
    let replica = "connected_slaves:1 slave0:ip=0.0.0.0,port=0,state=online,offset=0,lag=0";
    let backlog = "master_repl_offset:0 repl_backlog_active:0";
    tell_server_section_and(proxy, &format!("role:master {replica} {backlog}"));
    proxy.answer("ROLE", "ERR command is not allowed");
}

fn envoy(proxy: &Proxy) {
    tell_server_section_and(proxy, "cluster_enabled:1");
    let time = "local now = redis.call('TIME') return {now[1], now[1] .. '000000'}";
    proxy.replace("TIME", &["EVAL", time, "0"]);
    for command in ["WAIT", "CLIENT", "SUBSCRIBE"] {
        proxy.answer(command, &format!("ERR unknown command '{command}'"));
    }
}

/// The proxy that a locker connects to, and whatever has to keep running behind it.
type Address = (Proxy, Option<Twemproxy>);

impl Row {
    fn launch(&self) -> Launch {
        let user = format!("user ann on >pw ~* &* +@all {}", self.rights);
        Launch::with(self.arguments).configuration(user)
    }

    fn address_of(&self, server: &Server) -> Address {
        let twemproxy = (self.is_behind_twemproxy).then(|| Twemproxy::in_front_of(&[server.port]));
        let proxy = Proxy::in_front_of(twemproxy.as_ref().map_or(server.port, Twemproxy::port));
        (self.imitate)(&proxy);
        (proxy, twemproxy)
    }

    async fn connect(&self, builder: Builder, address: &Proxy) -> Locker {
        // twemproxy has no users.
        let login = if self.is_behind_twemproxy {
            ""
        } else {
            "ann:pw@"
        };
        let url = format!("redis://{login}{}/{}", address.server(), self.query);
        let builder = builder.ttl(self.ttl).command_timeout(DEADLINE);
        builder.connect(url).await.unwrap()
    }

    async fn assert_waits_or_warns(&self) {
        logs::capture();
        let set = Replicated::with(1, self.launch());
        set.servers[0].until_confirming("ready");
        let (address, _behind) = self.address_of(&set.servers[0]);
        address.record_requests();
        let locker = self.connect(Locker::builder(), &address).await;
        // A busy machine can make the first probe miss the replica.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let _guard = locker.mutex("the-lock").lock().await.unwrap();

        let warnings = [CANNOT_WAIT, PROTECTIONS_OFF].map(|name| {
            let count = logs::count(&address.server(), &format!("event={name:?}"));
            (name, count)
        });
        let expected = warnings.map(|(name, _)| (name, usize::from(self.warning == Some(name))));
        assert_eq!(warnings, expected);
        if self.warning.is_none() {
            let requests = address.requests_from("the-lock");
            // A probe has a timeout of 50 ms.
            let is_awaited = requests.iter().any(|it| it == "WAIT 1 1000");
            assert!(is_awaited, "WAIT should follow the script: {requests:?}");
        }
    }

    async fn assert_lease_survives(&self) {
        let mut set = Replicated::with(1, self.launch());
        set.servers[0].until_confirming("ready");
        let (address, _behind) = self.address_of(&set.servers[0]);
        let builder = Locker::builder().restart_grace(Duration::ZERO);
        let locker = self.connect(builder, &address).await;
        let guards = hold(each_kind(&locker)).await;
        set.servers[1].kill();
        for guard in &guards {
            guard.renew().await.unwrap();
        }
        locker.mutex("new").run(async |_| ()).await.unwrap();
    }

    async fn assert_no_pause(&self) {
        logs::capture();
        let server = self.launch().start().unwrap();
        let (address, _behind) = self.address_of(&server);
        // This sits out the wait for a new server, if there is one.
        let locker = self.connect(Locker::builder(), &address).await;
        address.cut();
        drop(locker.mutex("k").lock().await.unwrap());
        let has_uptime = self.restart == Restart::Always && !self.rights.contains("-@dangerous");
        let pauses = logs::count(&address.server(), "event=\"restart_grace\"");
        assert!(pauses <= usize::from(has_uptime), "{pauses} pauses");
    }

    async fn assert_no_second_holder(&self) {
        logs::capture();
        let mut server = self.launch().start().unwrap();
        let addresses = [(); 2].map(|()| self.address_of(&server));
        let [(link, _), (address, _)] = &addresses;
        let (holder, rival) = tokio::join!(
            self.connect(Locker::builder().flush_timeout(Duration::ZERO), link),
            self.connect(Locker::builder(), address),
        );
        if self.restart == Restart::Never {
            return assert_eq!(logs::count(&address.server(), PROTECTIONS_OFF), 1);
        }
        let guards = hold(each_kind(&holder)).await;
        link.hold();
        server.kill();
        if self.restart == Restart::AfterOutage {
            let lock = rival.mutex("k").outage_limit(Duration::from_millis(500));
            lock.lock().await.unwrap_err();
        }
        server.restart();
        // The holder is a little slower than its rival.
        let reconnect = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            link.pass();
        };
        let overlaps = overlaps(&guards, rivals(&rival));
        assert_eq!(tokio::join!(overlaps, reconnect).0, 0);
    }
}
