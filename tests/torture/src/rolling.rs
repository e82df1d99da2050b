//! Checks step by step that two versions work together during a rolling deployment. The main run
//! checks that they exclude each other under load.

use std::error::Error;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use crate::engine::Engine;
use crate::primitive::{LIMIT, Part};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The parts of a key that three processes acquire in turn. Each conflicts with the previous one.
const SEQUENCES: [[Part; 3]; 5] = {
    use Part::{Mutex, OneOfSeveral, Permits, Reader, Writer};
    [
        [Mutex, Mutex, Mutex],
        [Reader, Writer, Reader],
        [Writer, Reader, Writer],
        [Permits(LIMIT - 1), Permits(2), Permits(LIMIT)],
        [OneOfSeveral, Mutex, OneOfSeveral],
    ]
};

/// Long enough that a waiter only sends a heartbeat once a second.
const TTL: Duration = Duration::from_secs(5);
/// The TTL of a holder that crashes.
const SHORT_TTL: Duration = Duration::from_millis(300);
/// Shorter than the one-second heartbeat interval.
const MAX_GRANT_DELAY: Duration = Duration::from_millis(500);

/// Passes locks between processes of this version and an earlier one, stopping at the first
/// failure.
pub fn run(engine: Engine, ports: &[u16], earlier: &Path) -> Result<()> {
    let this = &std::env::current_exe()?;
    // The two waiters have different versions, and the holder can have either.
    let orders = [
        [this, this, earlier],
        [this, earlier, this],
        [earlier, this, earlier],
        [earlier, earlier, this],
    ];
    for (number, programs) in orders.into_iter().enumerate() {
        for parts in SEQUENCES {
            if engine == Engine::Quorum && parts[0].is_shared() {
                continue;
            }
            let peers = programs.map(|program| Peer::start(program, engine, ports));
            let [holder, next, last] = peers;
            let key = format!("torture:rolling:{number}:{}", parts[0].to_word());
            run_sequence(engine, &key, parts, [holder?, next?, last?]).map_err(|error| {
                let version = |index: usize| {
                    if programs[index] == earlier {
                        "earlier"
                    } else {
                        "current"
                    }
                };
                let turns =
                    [0, 1, 2].map(|index| format!("{} ({} version)", parts[index], version(index)));
                format!(
                    "three processes tried to acquire {}: {error}",
                    turns.join(", then ")
                )
            })?;
        }
    }
    Ok(())
}

fn run_sequence(engine: Engine, key: &str, parts: [Part; 3], peers: [Peer; 3]) -> Result<()> {
    let [mut holder, mut next, mut last] = peers;
    let lock = |index: usize, ttl: Duration| {
        let part: Part = parts[index];
        let keys = match part {
            Part::OneOfSeveral => format!("{key}+{key}:other"),
            _ => key.to_owned(),
        };
        format!("lock {} {keys} {}", part.to_word(), ttl.as_millis())
    };
    let queue = |count| {
        let part = match parts[0] {
            Part::OneOfSeveral => Part::Mutex,
            part => part,
        };
        format!("queue {} {key} {count}", part.to_word())
    };
    let mut tokens = vec![holder.send(&lock(0, TTL))?.token()?];
    next.send(&lock(1, TTL))?;
    holder.request(&queue(1), "queued")?;
    last.send(&lock(2, TTL))?;
    holder.request(&queue(2), "queued")?;
    tokens.push(holder.release_to(&mut next)?);
    tokens.push(next.release_to(&mut last)?);
    // A lease cannot be transferred for a multi-key lock or on a quorum.
    if engine != Engine::Quorum && parts[2] != Part::OneOfSeveral {
        let lease = last.request("give", "lease ")?;
        tokens.push(holder.send(&format!("adopt {lease}"))?.token()?);
        std::mem::swap(&mut holder, &mut last);
    }
    last.request("release", "released")?;
    let is_in_order = |index: usize| match parts[index.min(2)].has_own_token() {
        true => tokens[index] > tokens[index - 1],
        false => tokens[index] >= tokens[index - 1],
    };
    if !(1..tokens.len()).all(is_in_order) {
        return Err(format!("the fencing tokens {tokens:?} are not in increasing order").into());
    }

    holder.send(&lock(0, SHORT_TTL))?.token()?;
    last.send(&lock(1, TTL))?;
    holder.request(&queue(1), "queued")?;
    holder.child.kill()?;
    last.token()?;
    last.request("release", "released")?;
    Ok(())
}

/// A process that runs commands (see `peer.rs`). It exits when this value is dropped.
struct Peer {
    child: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Drop for Peer {
    fn drop(&mut self) {
        // This closes the child's stdin. The child still finishes its releases.
        let _ = self.child.wait();
    }
}

impl Peer {
    fn start(program: &Path, engine: Engine, ports: &[u16]) -> Result<Self> {
        let ports: Vec<_> = ports.iter().map(u16::to_string).collect();
        let mut child = Command::new(program)
            .arg("peer")
            .arg(format!("--engine={}", engine.name()))
            .arg(format!("--ports={}", ports.join(",")))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = child
            .stdout
            .take()
            .ok_or("cannot open a pipe to the peer process")?;
        Ok(Self {
            answers: BufReader::new(output).lines(),
            child,
        })
    }

    fn send(&mut self, order: &str) -> Result<&mut Self> {
        let orders = self
            .child
            .stdin
            .as_mut()
            .ok_or("cannot open a pipe to the peer process")?;
        writeln!(orders, "{order}")?;
        Ok(self)
    }

    /// Reads the next reply, which must start with `beginning`, and returns the rest of it.
    fn answer(&mut self, beginning: &str) -> Result<String> {
        let answer = self
            .answers
            .next()
            .ok_or("the peer process exited without replying")??;
        let rest = answer.strip_prefix(beginning).map(str::to_owned);
        Ok(rest.ok_or(answer)?)
    }

    fn request(&mut self, order: &str, beginning: &str) -> Result<String> {
        self.send(order)?.answer(beginning)
    }

    /// Waits until the peer has the lock, and returns its fencing token.
    fn token(&mut self) -> Result<u64> {
        Ok(self.answer("got ")?.parse()?)
    }

    /// Releases the lock, checks that `next` gets it promptly, and returns the new fencing token.
    fn release_to(&mut self, next: &mut Self) -> Result<u64> {
        let released = Instant::now();
        self.send("release")?;
        let token = next.token()?;
        let late = released.elapsed();
        if late > MAX_GRANT_DELAY {
            return Err(format!(
                "the next waiter only got the lock {} ms after its release",
                late.as_millis()
            )
            .into());
        }
        self.answer("released")?;
        Ok(token)
    }
}
