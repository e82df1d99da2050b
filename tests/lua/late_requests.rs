//! A request for a lock may run late, after its value has already acquired and extended the lock.

use redis::Value;
use testkit::Server;

use crate::common::lua::text;

const VALUE: &str = "permit:ours";
const TTL: &str = "10000";
const FLOOR: &str = "1790000000000000";
const HOUR_MILLIS: i64 = 3_600_000;

#[test]
fn p7_no_late_request_shortens_the_lease_of_its_value() {
    let server = Server::start();
    let heartbeat = [VALUE, FLOOR, "3000", TTL, "1", "1"];
    let requests: [(&str, usize, &[&str]); 8] = [
        ("acquire", 4, &[VALUE, TTL, FLOOR]),
        ("acquire_member", 5, &[VALUE, TTL, FLOOR]),
        ("acquire_all", 4, &[TTL, FLOOR, "1", VALUE]),
        ("enqueue", 4, &[&heartbeat[..], &["channel"]].concat()),
        ("adopt", 4, &[VALUE, TTL, FLOOR, "permit:former"]),
        ("shared_acquire", 5, &[VALUE, TTL, FLOOR, "1", "1", "2"]),
        (
            "shared_enqueue",
            5,
            &[&heartbeat[..], &["1", "2", "channel"]].concat(),
        ),
        ("shared_adopt", 5, &[VALUE, TTL, FLOOR, "permit:former"]),
    ];
    let mut shortening = Vec::new();
    for (script, key_count, arguments) in requests {
        server.command::<()>(&["FLUSHALL"]);
        if script.starts_with("shared_") {
            let (seconds, _): (i64, i64) = server.command(&["TIME"]);
            let end = (seconds * 1000 + HOUR_MILLIS).to_string();
            server.command::<()>(&["ZADD", "1", &end, VALUE]);
        } else {
            server.command::<()>(&["SET", "1", VALUE]);
        }
        server.command::<()>(&["PEXPIRE", "1", &HOUR_MILLIS.to_string()]);

        let (code, count) = (text(script), key_count.to_string());
        let keys = &["1", "2", "3", "4", "5"][..key_count];
        server.command::<Value>(&[&["EVAL", &code, &count], keys, arguments].concat());
        assert!(
            server.exists("2"),
            "{script} should grant the lock again and create the fencing counter"
        );
        if server.command::<i64>(&["PTTL", "1"]) < HOUR_MILLIS / 2 {
            shortening.push(script);
        }
    }
    assert!(shortening.is_empty(), "{shortening:?}");
}
