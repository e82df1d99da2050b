//! The loop that each task runs: wait for some kind of lock in one of several ways, hold it for a
//! while, write while holding it, and release it in one of several ways.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use redlease::{Error, Holds, Lock, LockGuard};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

use crate::crowd;
use crate::history::{key, now};
use crate::primitive::{
    Keys, MAX_WEIGHT, Part, Primitive, TTLS, assign_keys, multi_key_candidates, scaled,
};
use crate::worker::{Arguments, Slot, TASKS, Worker, emit};

pub async fn run(worker: Arc<Worker>, index: usize) {
    let arguments = &worker.arguments;
    let seed = arguments.seed ^ ((arguments.lane * 64 + index) as u64) << 32;
    let mut random = fastrand::Rng::with_seed(seed ^ arguments.life as u64);
    let Ok(mut resource) = Resource::connect(&arguments.resource).await else {
        return;
    };
    while !worker.stop.is_cancelled() {
        let number = worker.next_number();
        let choice = match index {
            ..TASKS => LockChoice::choose(arguments, &mut random),
            _ => LockChoice::of_next_wave(arguments, index).await,
        };
        let ttl = choice.ttl();
        let lock = choice.lock(&worker).ttl(ttl);
        // If the guard will be forgotten, its lease has to end by itself.
        let is_forgotten = random.u32(..600) == 0;
        let at_least = random_min_hold(ttl, &mut random).filter(|_| !is_forgotten);
        let lock = match at_least {
            Some(time) => lock.hold_at_least(time),
            None if is_forgotten => lock.max_hold(ttl),
            None => lock,
        };
        let mode = WaitMode::choose(&mut random);
        // This must come before `called`, or the checker would count it as time spent waiting.
        if choice.part.is_shared() && random.u32(..100) == 0 {
            count_holders(&worker, &lock, &choice).await;
        }
        let (keys, part) = (choice.names(), choice.part.to_word());
        let called = now();
        emit(&format!(
            "call {number} {keys} {called} {} {part}",
            mode.name()
        ));
        let waiting = wait(&worker, lock, mode, &mut random);
        let guard = match index {
            ..TASKS => waiting.await,
            _ => crowd::in_lockstep(waiting).await,
        };
        let Some(guard) = guard else {
            emit(&format!("none {number} {}", now()));
            continue;
        };
        let slot = worker.observe(number, guard);
        if let Some(time) = at_least {
            emit(&format!("keeps {number} {called} {}", time.as_nanos()));
        }
        let section = Section {
            worker: &worker,
            slot: &slot,
            number,
            choice: &choice,
        };
        if index >= TASKS {
            let extra = crowd::extra_hold(choice.part, &mut random);
            section.hold_for(extra).await;
        }
        section.work(&mut resource, &mut random, ttl).await;
        if is_forgotten {
            std::mem::forget(worker.take(&slot, "forgotten"));
        } else {
            match random_min_hold(ttl, &mut random) {
                Some(time) => unlock_after(&worker, &slot, time).await,
                None => release_randomly(&worker, &slot, &mut random).await,
            }
            emit(&format!("over {number} {}", now()));
        }
        sleep(Duration::from_micros(random.u64(..8_000))).await;
    }
}

/// What to lock.
struct LockChoice {
    /// In the order in which they are passed to the locker. Only a multi-key lock has more than
    /// one.
    keys: Vec<usize>,
    part: Part,
}

impl LockChoice {
    fn choose(arguments: &Arguments, random: &mut fastrand::Rng) -> Self {
        let keys = assign_keys(&arguments.primitives);
        let chosen = random.usize(..keys.len());
        let one = |part| Self {
            keys: vec![chosen],
            part,
        };
        match keys[chosen] {
            Primitive::ReadersWriters if random.u32(..4) == 0 => one(Part::Writer),
            Primitive::ReadersWriters => one(Part::Reader),
            Primitive::Permits => one(Part::Permits(scaled(random.u64(1..=MAX_WEIGHT)))),
            Primitive::All if random.bool() => Self::several(&keys, chosen, random),
            Primitive::Mutex | Primitive::All => one(Part::Mutex),
        }
    }

    /// Waits for the crowd's next wave, and chooses the smallest share of its key. The first task
    /// is a writer instead, so that the readers have to wait.
    async fn of_next_wave(arguments: &Arguments, index: usize) -> Self {
        let keys = assign_keys(&arguments.primitives);
        let chosen = crowd::next_wave(&keys).await;
        let part = match keys[chosen] {
            Primitive::Permits => Part::Permits(1),
            _ if index == TASKS => Part::Writer,
            _ => Part::Reader,
        };
        Self {
            keys: vec![chosen],
            part,
        }
    }

    /// Chooses `chosen` and one or two other keys, in random order.
    fn several(keys: &Keys, chosen: usize, random: &mut fastrand::Rng) -> Self {
        let mut others = multi_key_candidates(keys);
        others.retain(|&other| other != chosen);
        random.shuffle(&mut others);
        others.truncate(random.usize(1..=2));
        others.push(chosen);
        random.shuffle(&mut others);
        Self {
            keys: others,
            part: Part::OneOfSeveral,
        }
    }

    fn lock(&self, worker: &Worker) -> Lock {
        let keys = self.keys.iter().map(|&index| key(index)).collect();
        self.part.of(&worker.locker, keys)
    }

    /// Returns the shortest TTL among the keys.
    fn ttl(&self) -> Duration {
        let shortest = self.keys.iter().map(|&key| TTLS[key]).min();
        Duration::from_millis(shortest.unwrap_or(0))
    }

    fn names(&self) -> String {
        let names: Vec<_> = self.keys.iter().map(usize::to_string).collect();
        names.join("+")
    }
}

/// Lists the lock's holders. The list is an atomic snapshot, so their total weight must be within
/// the limit.
async fn count_holders(worker: &Worker, lock: &Lock, choice: &LockChoice) {
    let answer = tokio::select! {
        answer = lock.holders() => answer,
        () = worker.stop.cancelled() => return,
    };
    let Ok(answer) = answer else { return };
    let weight = |holds| match holds {
        Holds::Reader => 1,
        Holds::Permits(count) => count,
        _ => Part::Writer.weight(),
    };
    let used: u64 = answer.holders.iter().map(|one| weight(one.holds)).sum();
    if used > choice.part.limit() {
        emit(&format!(
            "crowd {} {used} of {:?}",
            choice.names(),
            answer.holders
        ));
    }
}

/// A way to wait for a lock.
#[derive(Clone, Copy)]
enum WaitMode {
    Lock,
    TryLockFor,
    TryLock,
    /// Cancels the acquire early, while a request is in flight.
    CancelEarly,
    Cancel,
    /// Acquires on a runtime that is shut down while the guard is still alive.
    OwnRuntime,
}

impl WaitMode {
    fn choose(random: &mut fastrand::Rng) -> Self {
        match random.u32(..200) {
            0..90 => Self::Lock,
            90..150 => Self::TryLockFor,
            150..169 => Self::TryLock,
            169..189 => Self::CancelEarly,
            189..199 => Self::Cancel,
            _ => Self::OwnRuntime,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::TryLockFor => "try-lock-for",
            Self::TryLock => "try-lock",
            Self::CancelEarly => "cancelled-early",
            Self::Cancel => "cancelled",
            Self::OwnRuntime => "own-runtime",
        }
    }
}

async fn wait(
    worker: &Worker,
    lock: Lock,
    mode: WaitMode,
    random: &mut fastrand::Rng,
) -> Option<LockGuard> {
    let millis = Duration::from_millis;
    let limit = Duration::from_micros(random.u64(..300_000));
    let attempt = async {
        match mode {
            WaitMode::Lock => lock.lock().await.map(Some),
            WaitMode::TryLockFor => lock.try_lock_for(limit).await,
            WaitMode::TryLock => {
                let answer = lock.try_lock().await;
                if matches!(answer, Ok(None)) {
                    sleep(millis(2)).await;
                }
                answer
            }
            WaitMode::CancelEarly => {
                Ok(timeout(limit / 100, lock.lock()).await.ok().transpose()?)
            }
            WaitMode::Cancel => Ok(timeout(limit, lock.lock()).await.ok().transpose()?),
            WaitMode::OwnRuntime => Ok(acquire_on_own_runtime(lock.clone()).await),
        }
    };
    let answer = tokio::select! {
        answer = attempt => answer,
        () = worker.stop.cancelled() => Ok(None),
    };
    match answer {
        Ok(guard) => guard,
        Err(error) => {
            let kind = match &error {
                Error::Unavailable { .. } => "unavailable".to_owned(),
                Error::Refused { source, .. } => format!("refused: {source}"),
                Error::Invalid { .. } => format!("refused: {error}"),
                _ => error.to_string(),
            };
            emit(&format!("error {}", kind.replace('\n', " ")));
            sleep(millis(20)).await;
            None
        }
    }
}

async fn acquire_on_own_runtime(lock: Lock) -> Option<LockGuard> {
    let work = move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        let limit = Duration::from_millis(200);
        runtime.block_on(lock.try_lock_for(limit)).ok().flatten()
    };
    tokio::task::spawn_blocking(work).await.ok().flatten()
}

/// Occasionally returns a minimum hold time. It is usually short, but sometimes exceeds the TTL.
fn random_min_hold(ttl: Duration, random: &mut fastrand::Rng) -> Option<Duration> {
    match random.u32(..1000) {
        0 => Some(ttl.mul_f64(0.5 + random.f64())),
        1..10 => Some(Duration::from_millis(random.u64(1..100))),
        _ => None,
    }
}

async fn unlock_after(worker: &Worker, slot: &Slot, time: Duration) {
    let Some(guard) = worker.take(slot, "left-taken") else {
        return;
    };
    // Report this first, because the process may be killed during the call.
    emit(&format!(
        "keeps {} {} {}",
        slot.number,
        now(),
        time.as_nanos()
    ));
    if guard.unlock_after(time).await.is_ok() {
        emit(&format!("confirmed {}", slot.number));
    }
}

async fn release_randomly(worker: &Arc<Worker>, slot: &Arc<Slot>, random: &mut fastrand::Rng) {
    match random.u32(..3000) {
        0 => {
            emit(&format!("end {} {} aborted", slot.number, now()));
            std::process::abort();
        }
        1..1200 => {
            if let Some(guard) = worker.take(slot, "released") {
                let _ = guard.unlock().await;
            }
        }
        1200..1500 => {
            if let Some(guard) = worker.take(slot, "release-cut-short") {
                let limit = Duration::from_micros(random.u64(..3_000));
                let _ = timeout(limit, guard.unlock()).await;
            }
        }
        1500..1600 => {
            let guard = worker.take(slot, "panicked");
            let task = tokio::spawn(async move {
                let _guard = guard;
                std::panic::resume_unwind(Box::new("deliberate panic while holding a guard"));
            });
            let _ = task.await;
        }
        _ => drop(worker.take(slot, "dropped")),
    }
}

/// A critical section.
struct Section<'a> {
    worker: &'a Worker,
    slot: &'a Slot,
    number: u64,
    choice: &'a LockChoice,
}

impl Section<'_> {
    async fn work(&self, resource: &mut Resource, random: &mut fastrand::Rng, ttl: Duration) {
        // Most sections are short, so that the lock changes hands often. A few last up to three
        // TTLs, and those account for a third of the time on all keys. Readers get more long
        // sections, because they can run concurrently.
        let often = match self.choice.part {
            Part::Reader => 935,
            _ => 950,
        };
        let length = match random.u32(..1000) {
            drawn if drawn < often => Duration::from_micros(random.u64(..4_000)),
            drawn if drawn < often + 46 => Duration::from_micros(random.u64(..60_000)),
            _ => ttl.mul_f64(3.0 * random.f64()),
        };
        match self.choice.part {
            // Other readers run concurrently, with the same fencing token.
            Part::Reader => {
                self.request(resource, "read", 0).await;
                self.hold_for(length).await;
            }
            // Other holders run concurrently, each with its own fencing token.
            Part::Permits(_) => self.hold_for(length).await,
            Part::Writer if random.u32(..4) == 0 => {
                self.write(resource, length / 2).await;
                self.downgrade(random).await;
                self.request(resource, "read", 0).await;
                self.hold_for(length).await;
            }
            Part::Mutex | Part::Writer | Part::OneOfSeveral => self.write(resource, length).await,
        }
    }

    /// Does the work that requires exclusive access.
    async fn write(&self, resource: &mut Resource, length: Duration) {
        self.log(resource).await;
        let unfenced = self.request(resource, "read-unfenced", 0).await;
        let fenced = self.request(resource, "read", 0).await;
        self.hold_for(length).await;
        if let Some(value) = fenced {
            // A careless holder, which does not check whether its lease is lost. Fencing has to
            // stop it.
            self.request(resource, "write", value + 1).await;
        }
        if let Some(value) = unfenced
            && self.slot.is_held()
        {
            self.request(resource, "write-unfenced", value + 1).await;
        }
        self.log(resource).await;
    }

    async fn log(&self, resource: &mut Resource) {
        for &key in &self.choice.keys {
            self.request_for_key(key, resource, "log", 0).await;
        }
    }

    async fn hold_for(&self, length: Duration) {
        tokio::select! {
            () = sleep(length) => self.linger().await,
            () = self.worker.stop.cancelled() => {}
        }
    }

    /// Downgrades a writer to a reader. Sometimes the call is repeated, or cancelled partway
    /// through.
    async fn downgrade(&self, random: &mut fastrand::Rng) {
        let Some(guard) = self.slot.share() else {
            return;
        };
        emit(&format!("downgrade {} {}", self.number, now()));
        let limit = Duration::from_micros(match random.u32(..8) {
            0 => random.u64(..2_000),
            _ => 300_000,
        });
        for _ in 0..random.u32(1..=2) {
            let answer = timeout(limit, guard.downgrade()).await;
            if let Ok(Err(error)) = answer
                && !matches!(error, Error::Lost(_) | Error::Unavailable { .. })
            {
                let cause = match &error {
                    Error::Refused { source, .. } => source.to_string(),
                    _ => error.to_string(),
                };
                emit(&format!("error refused: a downgrade: {cause}").replace('\n', " "));
            }
        }
    }

    async fn linger(&self) {
        let until = || self.worker.linger_until.load(Ordering::Relaxed);
        while now() < until() && self.slot.is_held() {
            sleep(Duration::from_millis(2)).await;
        }
    }

    async fn request(&self, resource: &mut Resource, verb: &str, value: u64) -> Option<u64> {
        self.request_for_key(self.choice.keys[0], resource, verb, value)
            .await
    }

    async fn request_for_key(
        &self,
        key: usize,
        resource: &mut Resource,
        verb: &str,
        value: u64,
    ) -> Option<u64> {
        let arguments = &self.worker.arguments;
        let number = self.number;
        let token = self.slot.token;
        let (lane, life) = (arguments.lane, arguments.life);
        let line = format!("{verb} {key} {token} {value} {lane} {life} {number}\n");
        resource.request(&line).await
    }
}

struct Resource {
    lines: tokio::io::Lines<BufReader<tokio::net::unix::OwnedReadHalf>>,
    writer: tokio::net::unix::OwnedWriteHalf,
}

impl Resource {
    async fn connect(path: &Path) -> std::io::Result<Self> {
        let (reader, writer) = UnixStream::connect(path).await?.into_split();
        Ok(Self {
            lines: BufReader::new(reader).lines(),
            writer,
        })
    }

    async fn request(&mut self, line: &str) -> Option<u64> {
        self.writer.write_all(line.as_bytes()).await.ok()?;
        self.lines.next_line().await.ok()??.parse().ok()
    }
}
