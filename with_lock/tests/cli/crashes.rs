//! Redis crashes and comes back without the key, while a second host wants to run the same job.

use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, iter, thread};

use testkit::{
    Cluster, ClusterOptions, Launch, MASTER, Proxy, Sentinels, Server, bare, eventually_blocking,
};

use crate::common::{Running, ask, end_of, eventually_waiting, lives, with_lock};

/// Servers only save on request, and `ann` may not run `INFO`.
const CONFIGURATION: &str =
    "save ''\nrepl-diskless-sync-delay 0\nuser ann on >pw ~* &* +@all -@dangerous";
/// The cron line of the guide, with a lease and a hold that outlast the test.
const CRON: &str = "--no-wait --hold-at-least 5h --grace 1h";
const UNTIL_DONE: &str = "until [ -e done ]; do sleep 0.1; done";
const RESTORED: &str = "taken again for the rest of --hold-at-least";

/// Servers with default protections, and the way in which runs reach them.
struct Deployment {
    /// The servers that have the key, and that crash.
    servers: Vec<Server>,
    _others: Vec<Server>,
    urls: Vec<String>,
    options: String,
    /// The rival's own way to the server, if we need to see its attempts to connect.
    rival_link: Option<Proxy>,
}

impl Deployment {
    fn of(servers: Vec<Server>, options: &str) -> Self {
        Self {
            urls: servers.iter().map(Server::url).collect(),
            servers,
            _others: Vec::new(),
            options: options.to_owned(),
            rival_link: None,
        }
    }

    fn standalone(configuration: &str, count: usize, options: &str) -> Self {
        let start = |_| Launch::plain(configuration).start().unwrap();
        Self::of((0..count).map(start).collect(), options)
    }

    fn without_info(configuration: &str) -> Self {
        let plain = Self::standalone(configuration, 1, "--allow-eviction");
        Self {
            urls: vec![as_ann(&plain.urls[0])],
            rival_link: Some(Proxy::in_front_of(plain.servers[0].port)),
            ..plain
        }
    }

    fn sentinel(configuration: &str) -> Self {
        let mut set = Sentinels::plain(configuration, &[]);
        let (urls, master) = (set.urls(), set.servers.remove(0));
        // Replication may leave a snapshot in the master's directory.
        let _ = fs::remove_file(master.folder().join("dump.rdb"));
        Self {
            urls,
            _others: set.servers.into_iter().chain(set.sentinels).collect(),
            ..Self::of(vec![master], &format!("--sentinel {MASTER}"))
        }
    }

    fn cluster(configuration: &str) -> Self {
        let mut cluster = Cluster::with(&ClusterOptions {
            node_timeout: Duration::from_secs(60),
            launch: Launch::default().configuration(configuration),
            ..ClusterOptions::three_masters()
        });
        let (urls, master) = (cluster.urls(), cluster.master_of("job"));
        let master = cluster.nodes.remove(master);
        Self {
            urls,
            _others: cluster.nodes,
            ..Self::of(vec![master], "--cluster")
        }
    }

    fn command(&self, options: &str, job: &str) -> Command {
        let line = format!("{} {options} job -c", self.options);
        let mut command = with_lock(&self.servers[0], &line);
        command.env("REDIS_URL", bare(self.urls.join(" ")));
        command.arg(job);
        command
    }

    /// Starts a run during the outage, and waits until it has met the outage. Without `INFO`, nothing
    /// else makes it wait for the new server.
    fn start_rival(&self, options: &str, job: &str) -> Running {
        let mut command = self.command(&format!("--verbose {options}"), job);
        if let Some(link) = &self.rival_link {
            command.env("REDIS_URL", as_ann(&bare(link.url())));
        }
        let mut rival = Running::start(&mut command);
        assert!(rival.diagnostic().contains("acquiring the lock"));
        if let Some(link) = &self.rival_link {
            eventually_blocking("the rival keeps trying to connect", || link.accepted() > 3);
        }
        rival
    }

    fn crash(&mut self) {
        self.servers.iter_mut().for_each(Server::kill);
    }

    fn restart(&mut self) {
        self.servers.iter_mut().for_each(Server::restart);
    }
}

fn as_ann(url: &str) -> String {
    url.replace("//", "//ann:pw@")
}

type Start = fn(&str) -> Deployment;

const MAIN_DEPLOYMENTS: [(&str, Start); 3] = [
    ("mutex", |text| Deployment::standalone(text, 1, "")),
    ("permit", |text| {
        Deployment::standalone(text, 1, "--permits 1")
    }),
    ("Sentinel", Deployment::sentinel),
];
const OTHER_DEPLOYMENTS: [(&str, Start); 4] = [
    ("writer", |text| Deployment::standalone(text, 1, "-x")),
    ("quorum", |text| Deployment::standalone(text, 3, "--quorum")),
    ("without INFO", Deployment::without_info),
    ("Cluster", Deployment::cluster),
];

fn for_each_deployment(configuration: &str, play: fn(Deployment) -> bool) {
    let deployments = [&MAIN_DEPLOYMENTS[..], &OTHER_DEPLOYMENTS].concat();
    for_each_of(&deployments, configuration, play);
}

/// Plays a scenario on `deployments` concurrently. A failure names the deployment as the thread.
///
/// The scenario returns whether the rival was kept out. The first run is only 2 s ahead, which a busy
/// machine can use up, so it gets several attempts.
fn for_each_of(deployments: &[(&str, Start)], configuration: &str, play: fn(Deployment) -> bool) {
    thread::scope(|scope| {
        for &(name, start) in deployments {
            let attempts = move || {
                for _ in 0..4 {
                    if play(start(configuration)) {
                        return;
                    }
                    testkit::report_retry("the rival got the lock first");
                }
                panic!("the first run should take the lock again before its rival gets it");
            };
            let thread = thread::Builder::new().name(name.to_owned());
            thread.spawn_scoped(scope, attempts).unwrap();
        }
    });
}

/// A run of the cron line, whose job ends on request.
struct CronRun {
    running: Running,
    watcher: String,
}

impl CronRun {
    fn start(deployment: &Deployment) -> Self {
        let mut command = deployment.command(CRON, "echo $PPID; read line");
        let mut running = Running::start(command.stdin(Stdio::piped()));
        let watcher = running.line();
        assert!(lives(&watcher), "the job should have started");
        Self { running, watcher }
    }

    /// Returns once `with_lock` knows that the job has finished.
    fn end_job(&mut self) {
        self.running.write("\n");
        eventually_blocking("the watcher is gone", || !lives(&self.watcher));
    }

    fn until_retrying(&mut self) {
        let lines = iter::repeat_with(|| self.running.diagnostic());
        let mut lines = lines.take_while(|line| !line.is_empty());
        assert!(lines.any(|line| line.contains("Retrying the release")));
    }

    /// Returns whether the rival has skipped the job. If not, this run must have warned of that.
    fn keeps_out(self, rival: Running, deployment: &Deployment) -> bool {
        let rival = rival.end();
        let is_skipped = rival.stdout.is_empty();
        if is_skipped {
            self.assert_hold_restored(deployment);
        } else {
            let end = self.running.end();
            assert!(end.stderr.contains("repeat the job"), "{end:?} {rival:?}");
        }
        is_skipped
    }

    fn assert_hold_restored(self, deployment: &Deployment) {
        let end = self.running.end();
        assert!(end.stderr.contains(RESTORED), "{end:?}");
        // If the first attempt to release finds no key, the job may have run without the lock.
        let status = if end.stderr.contains("was lost") {
            74
        } else {
            0
        };
        assert_eq!(end.code, Some(status), "{end:?}");
        let has_hold = |server: &&Server| ask::<i64>(server, "TTL job") > 4 * 3600;
        let servers = &deployment.servers;
        assert!(servers.iter().filter(has_hold).count() > servers.len() / 2);
    }
}

#[test]
fn a_finished_job_is_not_repeated_after_a_long_outage() {
    for_each_deployment(CONFIGURATION, |mut deployment| {
        let mut first = CronRun::start(&deployment);
        deployment.crash();
        first.end_job();
        first.until_retrying();
        let rival = deployment.start_rival(CRON, "echo again");
        deployment.restart();
        first.keeps_out(rival, &deployment)
    });
}

/// `unlock` outlasts this outage, and reports success although it finds no key.
#[test]
fn a_finished_job_is_not_repeated_after_a_short_outage() {
    for_each_deployment(CONFIGURATION, |mut deployment| {
        let mut first = CronRun::start(&deployment);
        deployment.crash();
        let rival = deployment.start_rival(CRON, "echo again");
        first.end_job();
        deployment.restart();
        first.keeps_out(rival, &deployment)
    });
}

/// Has an outage stop the job, and checks that the next run completes it.
fn stop_and_repeat_job(mut deployment: Deployment, has_persistence: bool, ignores_sigterm: bool) {
    let reaction = if ignores_sigterm { "" } else { "exit" };
    let job = format!("trap 'echo asked; {reaction}' TERM; echo in; {UNTIL_DONE}");
    let mut command = deployment.command(&format!("{CRON} --ttl 3s"), &job);
    let mut first = Running::start(command.current_dir(deployment.servers[0].folder()));
    assert_eq!(first.line(), "in");
    if has_persistence {
        deployment.servers.iter().for_each(Server::save);
    }
    deployment.crash();
    assert_eq!(first.line(), "asked");
    deployment.restart();
    fs::write(deployment.servers[0].folder().join("done"), "").unwrap();
    let end = first.end();
    assert_eq!(end.code, Some(74), "{end:?}");
    let next = end_of(&mut deployment.command(CRON, "echo completed"));
    assert_eq!(next.stdout, "completed\n", "{end:?} {next:?}");
    assert!(!end.stderr.contains("--hold-at-least"), "{end:?}");
}

#[test]
fn a_job_that_an_outage_has_stopped_is_left_to_the_next_run() {
    let [mutex, permit, sentinel] = MAIN_DEPLOYMENTS;
    let cases = [
        (mutex, false),
        (mutex, true),
        (permit, false),
        (sentinel, false),
    ];
    thread::scope(|scope| {
        for ((name, start), ignores_sigterm) in cases {
            for has_persistence in [false, true] {
                let play = move || {
                    stop_and_repeat_job(start(CONFIGURATION), has_persistence, ignores_sigterm);
                };
                let name = format!(
                    "{name}, persistence: {has_persistence}, ignores SIGTERM: {ignores_sigterm}"
                );
                let thread = thread::Builder::new().name(name);
                thread.spawn_scoped(scope, play).unwrap();
            }
        }
    });
}

#[test]
fn the_hold_is_restored_if_only_the_release_notices_the_restart() {
    // The link keeps the run from hearing of the restart until its job has finished.
    let mut deployment = Deployment::standalone(CONFIGURATION, 1, "--exclusive --ttl 1h");
    let link = Proxy::in_front_of(deployment.servers[0].port);
    deployment.urls = vec![link.url()];
    let mut run = CronRun::start(&deployment);
    link.hold();
    deployment.restart();
    run.end_job();
    link.pass();
    run.assert_hold_restored(&deployment);
}

#[test]
fn a_key_that_an_operator_has_released_gets_no_hold() {
    thread::scope(|scope| {
        for is_cut_off in [false, true] {
            scope.spawn(move || {
                // A writer does not notice the forced release before its next renewal.
                let mut deployment =
                    Deployment::standalone(CONFIGURATION, 1, "--exclusive --ttl 1h");
                let link = Proxy::in_front_of(deployment.servers[0].port);
                deployment.urls = vec![link.url()];
                let mut run = CronRun::start(&deployment);
                if is_cut_off {
                    link.refuse();
                    run.end_job();
                    run.until_retrying();
                }
                let server = &deployment.servers[0];
                let release = end_of(&mut with_lock(server, "release --force job"));
                assert_eq!(release.stdout, "released\n", "{release:?}");
                link.pass();
                let end = run.running.end();
                assert!(end.stderr.contains("the key is gone"), "{end:?}");
                assert!(!server.exists("job"));
            });
        }
    });
}

#[test]
fn p1_after_loading_an_old_snapshot_the_job_cleans_up_under_the_lock() {
    // Loading takes longer than a holder needs to reconnect.
    const FILL: &str = "for n = 1, 100 do redis.call('SETRANGE', '{job}' .. n, 1024, n) end";
    // A server loads one large key at a time, and answers in between.
    const SLOW: &str =
        "rdbcompression no\nkey-load-delay 20000\nloading-process-events-interval-bytes 1024";
    if !Server::start().can_load_slowly() {
        return;
    }
    for_each_deployment(&format!("{CONFIGURATION}\n{SLOW}"), |mut deployment| {
        for server in &deployment.servers {
            server.command::<()>(&["EVAL", FILL, "1", "job"]);
            server.save();
        }
        // The job ignores `SIGTERM`, and runs until its stdin is closed.
        let mut command = deployment.command("--grace 1h", "trap '' TERM; echo in; cat");
        let mut first = Running::start(command.stdin(Stdio::piped()));
        assert_eq!(first.line(), "in");
        deployment.crash();
        let rival = deployment.start_rival("--no-wait", "echo overlap");
        deployment.restart();
        let rival = rival.end();
        let end = first.end();
        // If the servers of a quorum return one by one, the holder repairs them and keeps its lease.
        let is_repaired = deployment.servers.len() > 1 && end.code == Some(0);
        assert!(end.code == Some(74) || is_repaired, "{end:?}");
        rival.code == Some(75)
    });
}

#[test]
fn p1_the_job_cleans_up_under_the_lock_if_the_snapshot_has_the_previous_holder() {
    for_each_of(&MAIN_DEPLOYMENTS, CONFIGURATION, |mut deployment| {
        // The job ignores `SIGTERM`, and runs until its stdin is closed.
        let start = |options| {
            let mut command = deployment.command(options, "trap '' TERM; echo in; cat");
            Running::start(command.stdin(Stdio::piped()))
        };
        let mut previous = start("--ttl 5s --grace 0 --restart-grace 0");
        assert_eq!(previous.line(), "in");
        let mut first = start("--grace 1h");
        eventually_waiting(&deployment.servers[0], "job", 1);
        deployment.servers.iter().for_each(Server::save);
        previous.end();
        assert_eq!(first.line(), "in");
        deployment.crash();
        // The previous holder's key expires during this wait.
        let rival = deployment.start_rival("--wait 6s", "echo overlap");
        deployment.restart();
        let rival = rival.end();
        let end = first.end();
        assert_eq!(end.code, Some(74), "{end:?}");
        rival.stdout.is_empty()
    });
}
