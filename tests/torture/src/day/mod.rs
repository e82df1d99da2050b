//! The `day` subcommand: planned maintenance of a setup that the guide recommends, while locks are
//! in use.
//!
//! The other runs look for overlapping holders under faults, with short TTLs and servers that are
//! tuned to recover quickly. This run measures what users would notice, so nothing is tuned: the
//! lockers use the default TTL, and the servers use the settings from the guide.

mod commits;
mod operator;
mod routines;
mod setup;
mod stats;
mod work;

use std::error::Error;
use std::time::Duration;

use clap::Args;
use testkit::{Cluster, Launch, Proxy, Sentinels, Server};

use operator::Operator;
use setup::Setup;
use stats::StepStats;
use work::Work;

#[derive(Args)]
pub struct Arguments {
    /// Redis deployment to test, from the setups in the guide
    setup: Setup,
    /// How long a server stays down during a restart
    ///
    /// Use 1000 to test the race in which Sentinel starts a failover just as the master comes back.
    #[arg(long, default_value_t = 500, value_name = "MILLISECONDS")]
    absence: u64,
}

pub fn run(arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    // The operator blocks this thread, so the workload needs its own.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let absence = Duration::from_millis(arguments.absence);
    let stats = runtime.block_on(run_setup(arguments.setup, absence))?;
    stats::print(&stats);
    println!(
        "system load average over 1, 5 and 15 minutes: {}",
        load_average()
    );
    let problems: Vec<_> = stats.iter().flat_map(StepStats::problems).collect();
    for problem in &problems {
        println!("VIOLATION {problem}");
    }
    if !problems.is_empty() {
        return Err("maintenance disrupted the locks more than the guide allows".into());
    }
    println!("no violations found");
    Ok(())
}

async fn run_setup(setup: Setup, absence: Duration) -> Result<Vec<StepStats>, Box<dyn Error>> {
    let configuration = setup.configuration();
    let start = || Launch::plain(&configuration).start();
    let begin = async |scheme: &str, hosts: String, server: &Server| {
        println!(
            "testing planned maintenance of this deployment: {} ({})",
            setup.name(),
            server.version()?
        );
        let work = Work::begin(setup, &format!("{scheme}://{hosts}")).await?;
        Ok::<_, Box<dyn Error>>(Operator::new(work, absence))
    };
    // Each arm stops the workload before its servers are dropped.
    Ok(match setup {
        Setup::Persistent | Setup::Volatile => {
            let mut server = [start()?];
            let mut operator = begin("redis", hosts(&server), &server[0]).await?;
            routines::one_server(&mut operator, &mut server[0], setup).await;
            operator.finish(|_| &server[0]).await
        }
        Setup::Quorum => {
            let mut servers = [start()?, start()?, start()?];
            let mut operator = begin("redis+quorum", hosts(&servers), &servers[0]).await?;
            routines::quorum(&mut operator, &mut servers).await;
            operator
                .finish(|_| unreachable!("a quorum has no commits"))
                .await
        }
        Setup::Sentinel => {
            let mut set = Sentinels::plain(&configuration, setup.sentinel_settings());
            let hosts = format!("{}/{}", hosts(&set.sentinels), testkit::MASTER);
            let mut operator = begin("redis+sentinel", hosts, &set.servers[0]).await?;
            routines::sentinel(&mut operator, &mut set).await;
            operator.finish(|_| &set.servers[set.master()]).await
        }
        Setup::OneAddress => {
            let mut set = Sentinels::plain(&configuration, setup.sentinel_settings());
            let address = Proxy::in_front_of(set.servers[0].port);
            let mut operator = begin("redis", address.server(), &set.servers[0]).await?;
            routines::one_address(&mut operator, &mut set, &address).await;
            operator.finish(|_| &set.servers[set.master()]).await
        }
        Setup::Cluster => {
            let mut cluster = Cluster::plain(&configuration);
            let nodes = &cluster.nodes;
            let mut operator = begin("redis+cluster", hosts(&nodes[..3]), &nodes[0]).await?;
            routines::cluster(&mut operator, &mut cluster, &configuration).await;
            operator
                .finish(|key| &cluster.nodes[cluster.master_of(key)])
                .await
        }
    })
}

fn hosts(servers: &[Server]) -> String {
    let host = |server: &Server| format!("127.0.0.1:{}", server.port);
    servers.iter().map(host).collect::<Vec<_>>().join(",")
}

/// Returns the load averages for the last 1, 5 and 15 minutes. Pauses are longer on a busy machine.
fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').take(3).collect::<Vec<_>>().join(" ")
}
