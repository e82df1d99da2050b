//! The proxy's rules take effect immediately, and a rewrite cannot go unused.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use testkit::{DEADLINE, Mode, Proxy, Server, rounds};

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

#[test]
fn no_request_passes_after_a_rule_against_it_was_set() {
    let rules: [fn(&Proxy); 7] = [
        Proxy::refuse,
        Proxy::cut,
        Proxy::blackhole_connections,
        |proxy| proxy.hold_connection(0),
        |proxy| proxy.answer("PING", "ERR refused"),
        |proxy| proxy.set(Mode::Swallow, Mode::Pass),
        // Passing must not deliver what was held on a connection that has been cut.
        Proxy::hold,
    ];
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    for _ in rounds(200) {
        for (number, set_rule) in rules.iter().enumerate() {
            let proxy = Proxy::in_front_of(listener.local_addr().unwrap().port());
            let mut client = TcpStream::connect(proxy.server()).unwrap();
            let (mut server, _) = listener.accept().unwrap();
            server.set_read_timeout(Some(DEADLINE)).unwrap();
            client.write_all(PING).unwrap();
            server.read_exact(&mut [0; PING.len()]).unwrap();

            set_rule(&proxy);
            // These fail if the proxy has already closed the connection.
            let _ = client.write_all(PING);
            let _ = client.shutdown(Shutdown::Write);
            std::thread::yield_now();
            proxy.cut();
            proxy.pass();
            assert_eq!(
                server.read(&mut [0]).unwrap(),
                0,
                "rule {number} let a request pass"
            );
        }
    }
}

#[test]
#[should_panic = "no reply contained that"]
fn a_rewrite_that_matches_no_reply_fails_the_test() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port);
    proxy.rewrite_replies("+PANG", "+PUNG");
    let mut client = TcpStream::connect(proxy.server()).unwrap();
    client.write_all(PING).unwrap();
    client.read_exact(&mut [0; "+PONG".len()]).unwrap();
}
