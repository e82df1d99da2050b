//! The states of a lock in which each script is run. All times are in milliseconds from now.

pub(super) const LOCK: &str = "k";
pub(super) const COUNTER: &str = "{k}:fence";
pub(super) const QUEUE: &str = "{k}:lock-queue";
pub(super) const WAITERS: &str = "{k}:lock-waiters";
pub(super) const WEIGHTS: &str = "{k}:lock-weights";
pub(super) const FENCE_OWNER: &str = "{k}:fence-owner";
/// A mutex that is always ours, for the scripts that take several. Its value is its name.
pub(super) const SECOND_LOCK: &str = "j";
/// A key that does not exist at first.
pub(super) const SPARE: &str = "spare";

/// The TTL that every request asks for.
pub(super) const TTL: i64 = 400_000;
/// What is left of a lease that needs a renewal.
pub(super) const AGED: i64 = 100_000;
/// A lease that `extend` has made longer than the fencing counter is normally kept.
pub(super) const EXTENDED: i64 = 86_400_000;
pub(super) const EXPIRED: i64 = -1_000;
/// How long a waiter counts as alive after a heartbeat.
pub(super) const LIFE: i64 = 3_000;
/// When the waiters' last heartbeats ran.
pub(super) const LAST_BEAT: i64 = -200;
pub(super) const CHANNEL: &str = "redlease:c";

/// The callers' wall clock.
pub(super) const FLOOR: i64 = 1_790_000_000_000_000;
pub(super) const BEHIND_CLOCK: i64 = FLOOR - 1_000;
pub(super) const AHEAD_OF_CLOCK: i64 = 8_000_000_000_000_000;
/// A counter that leaves no room for further tokens.
pub(super) const EXHAUSTED: i64 = 1 << 53;
/// When the callers connected. A counter from before then may have been rolled back.
pub(super) const CONNECTED: i64 = FLOOR - 500;
/// How many tokens a caller reserves for local handovers.
const BLOCK: i64 = 200;
/// How many of its reserved tokens a holder gives back.
pub(super) const UNUSED: i64 = 100;

/// What a caller asks for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Mutex,
    Reader,
    Writer,
    Permits(i64),
}

impl Kind {
    pub(super) fn weight(self) -> i64 {
        match self {
            Self::Mutex | Self::Reader => 1,
            Self::Writer => self.limit(),
            Self::Permits(count) => count,
        }
    }

    pub(super) fn limit(self) -> i64 {
        match self {
            Self::Mutex => 1,
            Self::Reader | Self::Writer => 1 << 40,
            Self::Permits(_) => 7,
        }
    }

    /// Returns how many tokens a caller reserves if the script lets it choose.
    pub(super) fn block(self) -> i64 {
        match self {
            Self::Mutex | Self::Writer => BLOCK,
            Self::Reader | Self::Permits(_) => 1,
        }
    }

    /// Returns a value that has `name` as its owner label.
    pub(super) fn value(self, name: &str) -> String {
        let prefix = match self {
            Self::Mutex => "",
            Self::Reader => "reader:",
            Self::Writer => "writer:",
            Self::Permits(_) => "permit:",
        };
        format!("{prefix}00000000-0000-4000-8000-000000000000:{name}")
    }

    /// Returns a waiter's record, without the time of its heartbeat.
    pub(super) fn record(self) -> String {
        let (weight, limit, block) = (self.weight(), self.limit(), self.block());
        match self {
            Self::Mutex => format!("{LIFE} {TTL} {block} 1 {CHANNEL}"),
            _ => format!("{LIFE} {TTL} {block} 1 {weight} {limit} {CHANNEL}"),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct State {
    /// The kind of the caller's claim, whose name is "ours".
    pub(super) kind: Kind,
    /// When our lease ends.
    pub(super) ours: Option<i64>,
    /// The kind of another holder, named "theirs", and when its lease ends.
    pub(super) theirs: Option<(Kind, i64)>,
    /// The names of the waiters, which are of our kind.
    pub(super) waiters: &'static [&'static str],
    pub(super) counter: i64,
    /// Whether a quorum server has recorded that our lease was released by force.
    pub(super) is_revoked: bool,
}

impl State {
    /// Returns every valid state with these choices for the end of a lease and for the counter.
    pub(super) fn all(ends: &[i64], counters: &[i64]) -> Vec<Self> {
        let ends = || ends.iter().copied().map(Some).chain([None]);
        let mut states = Vec::new();
        for (kind, rival) in [
            (Kind::Mutex, Kind::Mutex),
            (Kind::Reader, Kind::Reader),
            (Kind::Reader, Kind::Writer),
            (Kind::Writer, Kind::Writer),
            (Kind::Permits(1), Kind::Permits(3)),
            (Kind::Permits(2), Kind::Permits(3)),
        ] {
            for (ours, theirs) in ends().flat_map(|ours| ends().map(move |theirs| (ours, theirs))) {
                for waiters in [&[][..], &["first", "second"], &["first", "ours"]] {
                    states.extend(counters.iter().map(|&counter| Self {
                        kind,
                        ours,
                        theirs: theirs.map(|end| (rival, end)),
                        waiters,
                        counter,
                        is_revoked: false,
                    }));
                }
            }
        }
        states.retain(Self::is_valid);
        states
    }

    fn is_valid(&self) -> bool {
        let weight: i64 = self.leases().map(|(_, kind, _)| kind.weight()).sum();
        let is_expired_mutex = |(_, kind, end)| kind == Kind::Mutex && end == EXPIRED;
        weight <= self.kind.limit()
            && !self.leases().any(is_expired_mutex)
            && !(self.ours.is_some() && self.waiters.contains(&"ours"))
    }

    pub(super) fn is_ours(&self) -> bool {
        self.ours.is_some_and(|end| end > 0)
    }

    pub(super) fn is_free(&self) -> bool {
        self.leases().all(|(_, _, end)| end <= 0)
    }

    /// Returns the value, kind and end of each lease, including expired ones.
    pub(super) fn leases(&self) -> impl Iterator<Item = (String, Kind, i64)> {
        let ours = self.ours.map(|end| ("ours", self.kind, end));
        let theirs = self.theirs.map(|(kind, end)| ("theirs", kind, end));
        let leases = ours.into_iter().chain(theirs);
        leases.map(|(name, kind, end)| (kind.value(name), kind, end))
    }

    /// Returns the commands that store this state, in the format of `harness.lua`.
    pub(super) fn commands(&self) -> String {
        let mut commands = Vec::new();
        let mut last = AGED;
        for (value, kind, end) in self.leases() {
            last = last.max(end);
            commands.push(match kind {
                Kind::Mutex => format!("SET\t{LOCK}\t{value}"),
                _ => format!("ZADD\t{LOCK}\t@{end}\t{value}"),
            });
            if let extra @ 1.. = kind.weight() - 1 {
                let fields = [value.as_str(), ""];
                commands.extend(fields.map(|it| format!("HINCRBY\t{WEIGHTS}\t{it}\t{extra}")));
            }
        }
        for (arrival, name) in self.waiters.iter().enumerate() {
            let (value, record) = (self.kind.value(name), self.kind.record());
            commands.push(format!("ZADD\t{QUEUE}\t{arrival}\t{value}"));
            commands.push(format!("HSET\t{WAITERS}\t{value}\t@{LAST_BEAT} {record}"));
        }
        commands.push(format!("SET\t{COUNTER}\t{}", self.counter));
        let owner = match self.is_revoked {
            true => format!("revoked:{}", self.kind.value("ours")),
            false => self.kind.value("former"),
        };
        commands.push(format!("SET\t{FENCE_OWNER}\t{owner}\tPX\t{AGED}"));
        commands.push(format!("SET\t{SECOND_LOCK}\t{SECOND_LOCK}\tPX\t{AGED}"));
        commands.extend([LOCK, WEIGHTS, COUNTER].map(|key| format!("PEXPIRE\t{key}\t{last}")));
        let life = LAST_BEAT + LIFE;
        commands.extend([QUEUE, WAITERS].map(|key| format!("PEXPIRE\t{key}\t{life}")));
        commands.join("\n")
    }
}
