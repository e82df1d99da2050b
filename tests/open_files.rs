//! A runtime that has shut down leaves nothing behind in a locker.

use std::thread;

use redlease::Locker;
use testkit::*;
use tokio::runtime::{Builder, Runtime};

const RUNTIMES: usize = 300;
/// Far less than one file per runtime.
const SLACK: usize = 50;

fn runtime() -> Runtime {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.unwrap()
}

/// Counts the file descriptors that this process's runtimes use for polling, if the system reports
/// them. A connection keeps these open. The proxy's sockets are not counted.
fn open_files() -> usize {
    let Ok(files) = std::fs::read_dir("/proc/self/fd") else {
        return 0;
    };
    let files = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    let names = files.map(|target| target.to_string_lossy().into_owned());
    names.filter(|name| name.starts_with("anon_inode")).count()
}

/// Uses locks from many runtimes, some of which shut down in the middle of an operation.
fn lock_from_many_runtimes(locker: &Locker) {
    for number in 0..RUNTIMES {
        let lock = locker.mutex(unique_key());
        let thread = thread::spawn(move || {
            let runtime = runtime();
            runtime.block_on(async {
                match number % 4 {
                    0 => drop(lock.lock().await.unwrap()),
                    1 => {
                        let task = tokio::spawn(async move { drop(lock.lock().await) });
                        tokio::task::yield_now().await;
                        task.abort();
                    }
                    2 => {
                        let guard = lock.lock().await.unwrap();
                        guard.unlock().await.unwrap();
                    }
                    _ => assert!(lock.holder().await.unwrap().is_none()),
                }
            });
        });
        thread.join().unwrap();
    }
}

// This is the only test in this binary, so that no other test opens files while it runs.
#[test]
#[ignore = "extended: scale test"]
fn dropped_runtimes_leak_no_file_descriptors() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.refuse_hello();
    let resp2 = format!("{}?protocol=resp2", bare(server.url()));
    let servers = Servers::start(3);
    let each = [server.url(), resp2, proxy.url()].map(|url| vec![url]);
    for urls in each.into_iter().chain([servers.urls()]) {
        let outer = runtime();
        let locker = outer.block_on(async {
            match &urls[..] {
                [url] => Locker::connect(url).await,
                urls => Locker::quorum(urls).await,
            }
        });
        let locker = locker.unwrap();
        let before = open_files();
        assert!(
            before > 0 || !cfg!(target_os = "linux"),
            "the runtimes' descriptors should be listed in /proc"
        );
        lock_from_many_runtimes(&locker);
        eventually_blocking(
            &format!("the dropped runtimes' descriptors are closed: {urls:?}"),
            || open_files() < before + SLACK,
        );
    }
}
