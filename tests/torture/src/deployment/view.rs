//! Observes a key in a cluster, on whichever server owns its slot.

use redis::{ErrorKind, ServerErrorKind};

use crate::history::key;
use crate::observer::{Seen, Snapshot, View, read_commands};
use crate::primitive::Primitive;
use crate::server::connect;

/// The maximum number of redirections to follow for one snapshot.
const REDIRECTIONS: usize = 3;

pub(super) struct Slot {
    snapshot_command: redis::Cmd,
    primitive: Primitive,
    ports: Vec<u16>,
    at: u16,
    connection: Option<redis::Connection>,
}

impl Slot {
    pub(super) fn new(index: usize, primitive: Primitive, ports: Vec<u16>) -> Self {
        Self {
            snapshot_command: snapshot_command(primitive, index),
            primitive,
            at: ports[0],
            ports,
            connection: None,
        }
    }

    fn switch_to(&mut self, port: u16) {
        self.at = port;
        self.connection = None;
    }

    /// Moves on from a server that is down or unusable. The next one will redirect us to the
    /// master.
    fn switch_to_next(&mut self) {
        let place = self.ports.iter().position(|&port| port == self.at);
        let next = place.map_or(0, |place| (place + 1) % self.ports.len());
        self.switch_to(self.ports[next]);
    }

    fn read_key(&mut self) -> redis::RedisResult<Seen> {
        if self.connection.is_none() {
            self.connection = Some(connect(self.at)?);
        }
        let connection = self
            .connection
            .as_mut()
            .expect("the connection was just opened");
        Seen::read(
            self.primitive,
            &self.snapshot_command.query::<Vec<_>>(connection)?,
        )
    }

    /// Reads from another server, for this snapshot only.
    fn read_redirected(&self, port: u16) -> redis::RedisResult<Seen> {
        let mut pipe = redis::pipe();
        pipe.cmd("ASKING").ignore();
        pipe.add_command(self.snapshot_command.clone());
        let (answers,): (Vec<_>,) = pipe.query(&mut connect(port)?)?;
        Seen::read(self.primitive, &answers)
    }
}

impl View for Slot {
    fn snapshot(&mut self) -> Option<Snapshot> {
        let before = self.at;
        for _ in 0..REDIRECTIONS {
            let error = match self.read_key() {
                Ok(seen) => {
                    return Some(Snapshot {
                        seen: vec![seen],
                        server_changed: self.at != before,
                    });
                }
                Err(error) => error,
            };
            let port = error
                .redirect_node()
                .and_then(|(address, _)| port_in(address));
            match (error.kind(), port) {
                (ErrorKind::Server(ServerErrorKind::Moved), Some(port)) => self.switch_to(port),
                (ErrorKind::Server(ServerErrorKind::Ask), Some(port)) => {
                    let seen = self.read_redirected(port).ok()?;
                    return Some(Snapshot {
                        seen: vec![seen],
                        server_changed: true,
                    });
                }
                _ => {
                    self.switch_to_next();
                    return None;
                }
            }
        }
        None
    }
}

/// Wraps all reads in one script, so that they are answered or redirected as a unit while the slot
/// is migrating.
fn snapshot_command(primitive: Primitive, index: usize) -> redis::Cmd {
    let read_commands = read_commands(primitive, index).into_iter().map(|words| {
        let words: Vec<_> = words.iter().map(|word| format!("'{word}'")).collect();
        format!("redis.call({})", words.join(", "))
    });
    let script = format!(
        "return {{{}}}",
        read_commands.collect::<Vec<_>>().join(", ")
    );
    let mut command = redis::cmd("EVAL");
    command.arg(script).arg(1).arg(key(index));
    command
}

fn port_in(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}
