//! The port of a dropped server or proxy is not reused soon, because a locker may still connect to
//! it.

use std::collections::HashSet;

use testkit::{Proxy, Server};

/// Servers take their ports from the same list, but starting this many would take much longer.
#[test]
fn proxies_do_not_reuse_ports() {
    let server = Server::start();
    let proxies = (0..500).map(|_| Proxy::in_front_of(server.port));
    let ports: HashSet<_> = proxies.map(|proxy| proxy.port()).collect();
    assert_eq!(ports.len(), 500);
}
