//! What holds between the processes of two versions during a rolling deployment, step by step. That
//! they exclude each other while much goes on, the run itself shows.

use std::error::Error;
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use crate::engine::Engine;
use crate::primitive::{LIMIT, Part};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// What three processes take of a key, one after the other: none fits beside the one before.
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

/// So long that a waiter asks again by itself only every second.
const TTL: Duration = Duration::from_secs(5);
/// That of a holder that crashes.
const SHORT_TTL: Duration = Duration::from_millis(300);
/// Less than that second.
const MAX_GRANT_DELAY: Duration = Duration::from_millis(500);

/// Lets processes of this program and of an earlier version follow each other, until that fails.
pub fn run(engine: Engine, ports: &[u16], earlier: &Path) -> Result<()> {
    let this = &std::env::current_exe()?;
    // The waiters are of two versions, and the holder is of either.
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
            run_sequence(engine, &key, parts, [holder?, next?, last?])
                .map_err(|error| format!("{parts:?} of {programs:?}: {error}"))?;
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
    // There is no lease to give away of several keys, nor over a quorum.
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
        return Err(format!("the tokens were {tokens:?}").into());
    }

    holder.send(&lock(0, SHORT_TTL))?.token()?;
    last.send(&lock(1, TTL))?;
    holder.request(&queue(1), "queued")?;
    holder.child.kill()?;
    last.token()?;
    last.request("release", "released")?;
    Ok(())
}

/// A process that does what it is told: see `peer.rs`. It ends with the value.
struct Peer {
    child: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Drop for Peer {
    fn drop(&mut self) {
        // This closes its stdin. It still finishes its releases.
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
        let output = child.stdout.take().ok_or("a process without a pipe")?;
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
            .ok_or("a process without a pipe")?;
        writeln!(orders, "{order}")?;
        Ok(self)
    }

    /// The rest of the next answer, which has to begin like this.
    fn answer(&mut self, beginning: &str) -> Result<String> {
        let answer = self.answers.next().ok_or("a process ended")??;
        let rest = answer.strip_prefix(beginning).map(str::to_owned);
        Ok(rest.ok_or(answer)?)
    }

    fn request(&mut self, order: &str, beginning: &str) -> Result<String> {
        self.send(order)?.answer(beginning)
    }

    /// Waits for the guard; returns its fencing token.
    fn token(&mut self) -> Result<u64> {
        Ok(self.answer("got ")?.parse()?)
    }

    /// Releases the lock, which the next one has to get at once; returns its fencing token.
    fn release_to(&mut self, next: &mut Self) -> Result<u64> {
        let released = Instant::now();
        self.send("release")?;
        let token = next.token()?;
        let late = released.elapsed();
        if late > MAX_GRANT_DELAY {
            return Err(format!("the next one got the lock {} ms late", late.as_millis()).into());
        }
        self.answer("released")?;
        Ok(token)
    }
}
