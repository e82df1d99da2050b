//! A job whose process was stopped for longer than its lease does not continue when it resumes.

use std::mem::DropGuard;
use std::process::Child;
use std::time::Duration;

use futures_util::future::join_all;
use redlease::{Lock, Locker};
use testkit::{DEADLINE, Server, freeze, thaw};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::common::child::child_process;
use crate::common::jobs::Runner;
use crate::common::waiters::within;

const URL: &str = "REDLEASE_TEST_STOPPED_JOB_URL";
const PARENT: &str = "REDLEASE_TEST_STOPPED_JOB_PARENT";
const TTL: Duration = Duration::from_secs(2);

/// A job for each runner and each kind of lock. The second lock of each pair excludes the first.
fn jobs(locker: &Locker) -> Vec<(Runner, Lock, Lock)> {
    let of_runner = |runner: Runner| {
        let key = |kind: &str| format!("{runner:?}:{kind}");
        let twice = |lock: Lock| (runner, lock.clone(), lock);
        [
            twice(locker.mutex(key("mutex"))),
            twice(locker.writer(key("writer"))),
            twice(locker.permit(key("permit"), 1)),
            twice(locker.all([key("one"), key("two")])),
            (runner, locker.reader(key("rw")), locker.writer(key("rw"))),
        ]
    };
    Runner::ALL.into_iter().flat_map(of_runner).collect()
}

/// Each job tells the parent that it is running, waits for input, and then takes another step.
#[tokio::test]
#[ignore = "the main of a child process"]
async fn child() {
    let (Ok(url), Ok(parent)) = (std::env::var(URL), std::env::var(PARENT)) else {
        return;
    };
    let locker = Locker::connect(url).await.unwrap();
    let run = async |(runner, lock, _): (Runner, Lock, Lock)| {
        let mut parent = TcpStream::connect(&parent).await.unwrap();
        let job = async {
            parent.write_u8(0).await.unwrap();
            parent.read_u8().await.unwrap();
            let step = format!("a step of {runner:?} on {}", lock.key());
            parent.write_all(step.as_bytes()).await.unwrap();
        };
        runner.run(lock.clone().ttl(TTL), |_| job).await;
        // Closing a socket with unread input resets the connection.
        parent.shutdown().await.unwrap();
        parent.read_to_end(&mut Vec::new()).await.unwrap();
    };
    join_all(jobs(&locker).into_iter().map(run)).await;
}

#[tokio::test]
async fn p16_a_stopped_process_takes_no_step_alongside_the_next_holder() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let jobs = jobs(&locker);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut command = child_process(module_path!());
    command.env(PARENT, listener.local_addr().unwrap().to_string());
    let child = command.env(URL, server.url()).spawn().unwrap();
    let child = DropGuard::new(child, |mut child: Child| {
        let _ = child.kill();
        let _ = child.wait();
    });
    let mut sockets = Vec::new();
    for _ in &jobs {
        let accepted = within(DEADLINE, "a job connects", listener.accept()).await;
        let (mut socket, _) = accepted.unwrap();
        let started = within(DEADLINE, "the job starts", socket.read_u8()).await;
        started.unwrap();
        sockets.push(socket);
    }

    // The input only arrives during the pause, so no step can have begun before it.
    freeze(&child);
    let next_holders = join_all(jobs.iter().map(|(_, _, next)| next.lock()));
    let next_holders = within(DEADLINE, "the leases expire", next_holders).await;
    assert!(next_holders.iter().all(Result::is_ok), "{next_holders:?}");
    for socket in &mut sockets {
        socket.write_u8(0).await.unwrap();
    }
    thaw(&child);

    let mut steps = Vec::new();
    for socket in &mut sockets {
        let mut step = String::new();
        let ended = within(DEADLINE, "the job ends", socket.read_to_string(&mut step)).await;
        ended.unwrap();
        steps.extend((!step.is_empty()).then_some(step));
    }
    assert!(
        steps.is_empty(),
        "P16: no job may continue once another process holds its lock: {steps:#?}"
    );
}
