//! Parses the messages that sentinels publish during a failover.

use redis::Msg;

use crate::backend::redis::sentinel::Sentinels;
use crate::backend::redis::sentinel::choice::Event;

/// Published by each sentinel when it switches to a new master.
pub(super) const SWITCH: &str = "+switch-master";
/// Published by the sentinel that promotes a replica. From then on, that sentinel reports the new
/// master, about 100 ms before the others do. The user may not be allowed to subscribe to it.
pub(super) const PROMOTION: &str = "+promoted-slave";
/// Published by a sentinel that starts a failover, about 200 ms before it promotes a replica. The
/// user may not be allowed to subscribe to it.
pub(super) const ATTEMPT: &str = "+try-failover";
pub(super) const CHANNELS: [&str; 3] = [ATTEMPT, PROMOTION, SWITCH];

pub(super) fn on_message(sentinels: &Sentinels, message: &Msg) {
    let payload = String::from_utf8_lossy(message.get_payload_bytes());
    let words: Vec<_> = payload.split(' ').collect();
    let channel = message.get_channel_name();
    // Each announcement has the name and the address of the master that is being replaced.
    let ((ATTEMPT, &["master", name, host, port, ..])
    | (PROMOTION, &[.., "@", name, host, port])
    | (SWITCH, &[name, host, port, ..])) = (channel, &words[..])
    else {
        return;
    };
    if name == &*sentinels.master_name
        && let Ok(port) = port.parse()
    {
        let old = &*sentinels.server_at(host, port).name;
        sentinels.handle(match channel {
            ATTEMPT => Event::FailoverBegun { old },
            _ => Event::Promotion { old },
        });
    }
}
