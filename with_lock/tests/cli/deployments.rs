//! The options that select a quorum, Sentinel, Cluster or TLS.

use std::time::{Duration, Instant};

use testkit::{Cluster, Mode, Proxy, Sentinels, Server, Servers};

use crate::common::{End, Running, end_of, with_lock};

/// Runs with these URLs in the environment.
fn run(urls: &[String], line: &str) -> End {
    let server = Server::start();
    let mut command = with_lock(&server, line);
    end_of(command.env("REDIS_URL", urls.join(" ")))
}

#[test]
fn p2_a_quorum_holds_the_lock_while_a_minority_is_down() {
    let mut servers = Servers::start(3);
    let urls = servers.urls();
    servers.0[1].kill();
    let end = run(&urls, "--quorum job -- echo in");
    assert_eq!((end.code, &*end.stdout), (Some(0), "in\n"), "{end:?}");
    // Several servers without an option that selects the deployment are a usage error.
    assert_eq!(run(&urls, "job -- true").code, Some(64));
}

/// Each host is next to one server and 10 ms from the others, so the hosts split the vote.
#[test]
fn p13_the_cron_line_runs_the_job_on_exactly_one_host_of_a_quorum() {
    let rounds = std::env::var("REDLEASE_CRON_ROUNDS").map_or(10, |text| text.parse().unwrap());
    let servers = Servers::start(3);
    let hosts = [0, 1, 2].map(|near| servers.links_from(near, Duration::from_millis(10)));
    for round in 0..rounds {
        let line = format!("--quorum --no-wait --hold-at-least 5m lock:job:{round} -- echo ran");
        let runs = hosts.each_ref().map(|links| {
            let urls: Vec<_> = links.iter().map(Proxy::url).collect();
            Running::start(with_lock(&servers.0[0], &line).env("REDIS_URL", urls.join(" ")))
        });
        let mut ends = runs.map(Running::end);
        ends.sort_by_key(|end| end.code);
        let results = ends.each_ref().map(|end| (end.code, &*end.stdout));
        let expected = [(Some(0), "ran\n"), (Some(75), ""), (Some(75), "")];
        assert_eq!(results, expected, "round {round}: {ends:?}");
    }
}

#[test]
fn the_master_is_found_through_sentinels() {
    let sentinels = Sentinels::start();
    let line = format!("--sentinel {} job -- echo in", testkit::MASTER);
    let end = run(&sentinels.urls(), &line);
    assert_eq!((end.code, &*end.stdout), (Some(0), "in\n"), "{end:?}");
    let master = &sentinels.servers[sentinels.master()];
    assert!(master.exists("{job}:fence"));
    let without = run(&sentinels.urls()[..1], "job -- true");
    assert!(without.stderr.contains("use --sentinel"), "{without:?}");
}

#[test]
fn a_cluster_is_reached_by_any_of_its_servers() {
    let cluster = Cluster::start();
    let elsewhere = (cluster.master_of("job") + 1) % 3;
    let urls = [cluster.urls().swap_remove(elsewhere)];
    let end = run(&urls, "--cluster job -- echo in");
    assert_eq!((end.code, &*end.stdout), (Some(0), "in\n"), "{end:?}");
    let without = run(&urls, "job -- true");
    assert!(without.stderr.contains("use --cluster"), "{without:?}");
}

/// Asserts that a run over a link with a 250 ms round trip takes less than 3 s.
fn run_with_latency(port: u16, server: &Server, scheme: &str, options: &str) {
    let proxy = Proxy::in_front_of(port);
    let one_way = Mode::Delay(Duration::from_millis(125));
    proxy.set(one_way, one_way);
    let line = format!("--url {scheme}://{} {options} job -- true", proxy.server());
    let mut least = Duration::MAX;
    // A busy machine occasionally takes longer.
    for _ in 0..5 {
        let began = Instant::now();
        let end = end_of(&mut with_lock(server, &line));
        assert_eq!(end.code, Some(0), "{end:?}");
        least = least.min(began.elapsed());
        if least < Duration::from_secs(3) {
            return;
        }
        server.command::<()>(&["SCRIPT", "FLUSH"]);
    }
    panic!("a run should take less than 3 s, but the fastest took {least:?}");
}

#[test]
fn a_run_with_250_ms_of_latency_takes_less_than_three_seconds() {
    let server = Server::start();
    run_with_latency(server.port, &server, "redis", "");
}

#[cfg(feature = "tls")]
#[test]
fn a_tls_run_with_250_ms_of_latency_takes_less_than_three_seconds() {
    let authority = certificates::Authority::new();
    let Some(server) = Server::with_tls(testkit::Tls::new(&authority, authority.server())) else {
        return;
    };
    let options = format!("--tls-ca {}", authority.root_file().display());
    run_with_latency(server.tls_port(), &server, "rediss", &options);
}

#[cfg(feature = "tls")]
#[test]
fn tls_ca_sets_the_trusted_root_certificate() {
    let authority = certificates::Authority::new();
    let Some(server) = Server::with_tls(testkit::Tls::new(&authority, authority.server())) else {
        return;
    };
    let file = authority.root_file();
    let line = format!(
        "--url {} --tls-ca {} job -- true",
        server.tls_url(),
        file.display()
    );
    assert_eq!(end_of(&mut with_lock(&server, &line)).code, Some(0));
    let line = format!("--url {} job -- true", server.tls_url());
    let end = end_of(&mut with_lock(&server, &line));
    crate::failures::check(&end, 77, "CA's certificate to --tls-ca");
}
