//! The main function of a worker process: connects, and starts its tasks.

use std::error::Error;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redlease::{CancellationToken, Locker};
use tokio::runtime;

use crate::pulse;
use crate::task;
use crate::worker::{Arguments, THREADS, Worker, client_name, connect, owner_label};

const TASKS: usize = 4;

pub fn run(arguments: Arguments) -> Result<(), Box<dyn Error>> {
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .enable_all()
        .build()?;
    let witness = runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    let stop = CancellationToken::new();
    let client = client_name(arguments.lane);
    let owner = owner_label(arguments.lane, arguments.life);
    let builder = || arguments.protection.apply(Locker::builder().owner(&owner));
    let locker = runtime.block_on(connect(
        arguments.engine,
        &arguments.ports,
        &client,
        builder,
    ));
    let worker = Arc::new(Worker {
        arguments,
        locker,
        stop,
        slots: Mutex::default(),
        numbers: AtomicU64::new(0),
        linger_until: AtomicU64::new(0),
        witness: witness.handle().clone(),
    });
    let listening = Arc::clone(&worker);
    let blocked = runtime.handle().clone();
    std::thread::spawn(move || listening.listen(&blocked));
    let sampling = Arc::clone(&worker);
    std::thread::spawn(move || sampling.sample());
    let witnessing = worker.witness.clone();
    std::thread::spawn(move || pulse::of_worker(&witnessing));
    #[cfg(feature = "campaigns")]
    crate::election::begin(Arc::clone(&worker))?;
    runtime.block_on(async {
        let tasks: Vec<_> = (0..TASKS)
            .map(|index| tokio::spawn(task::run(Arc::clone(&worker), index)))
            .collect();
        for task in tasks {
            task.await?;
        }
        let _ = worker.locker.close(Duration::from_secs(2)).await;
        Ok::<_, tokio::task::JoinError>(())
    })?;
    // Guards that were forgotten, and threads that sample, end here.
    std::process::exit(0)
}
