//! Tests that share keys with redis-py's locks, used in the usual way. The `interop` workspace
//! member tests more libraries.

#[path = "../interop/peer.rs"]
mod peer;

use std::process::Command;

use peer::*;
use redlease::Locker;
use testkit::{Server, unique_key};

fn redis_py(server: &Server) -> Peer {
    // System packages are installed for the system's Python, which may not be the first on the
    // PATH.
    let has_redis = |python: &&str| {
        let import = Command::new(python).args(["-c", "import redis"]).output();
        import.is_ok_and(|output| output.status.success())
    };
    let python = ["python3", "/usr/bin/python3"].into_iter().find(has_redis);
    let Some(python) = python else {
        panic!("no python3 has redis-py; install it: apt-get install -y python3-redis");
    };
    let port = server.port.to_string();
    Peer::start(Command::new(python).args(["-c", PYTHON, "redis-py", &port]))
}

#[tokio::test]
#[ignore = "extended: needs redis-py"]
async fn a_redis_py_lock_and_a_mutex_exclude_each_other() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let mut python = redis_py(&server);
    let key = unique_key();
    assert_mutual_exclusion(&locker.mutex(&key), &key, &mut python).await;
    assert_release_wakes_us(&locker.mutex(&key), &key, &mut python).await;
}

#[tokio::test]
#[ignore = "extended: needs redis-py"]
async fn a_redis_py_lock_and_a_multi_key_lock_exclude_each_other() {
    let server = Server::start();
    let locker = Locker::connect(server.url()).await.unwrap();
    let mut python = redis_py(&server);
    let keys = [unique_key(), unique_key(), unique_key()];
    for key in &keys {
        assert_mutual_exclusion(&locker.all(keys.clone()), key, &mut python).await;
        assert_release_wakes_us(&locker.all(keys.clone()), key, &mut python).await;
    }
}
