//! How each script is called, and what its replies mean.

use redis::Value;

use super::states::*;

/// What a script does when it succeeds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Effect {
    /// Gives any caller a lease with a full TTL.
    Grants,
    /// Sets the key on a quorum server, but does not extend one that exists.
    Restores,
    /// Gives the holder a full TTL.
    Renews,
    /// Gives the holder a full TTL and a new token, or releases the lock if there are waiters.
    Keeps,
    /// Gives the holder's lease, with a full TTL, to the value named "next".
    Transfers,
    /// Makes the holder's lease last for exactly one TTL.
    Retires,
    Releases,
    /// Removes every holder.
    Clears,
    /// Reports that the caller is a holder.
    Confirms,
    /// Does not depend on the caller, and changes no lease.
    Inspects,
}

impl Effect {
    /// Returns whether only a holder may succeed.
    pub(super) fn needs_lease(self) -> bool {
        !matches!(
            self,
            Self::Grants | Self::Restores | Self::Clears | Self::Inspects
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Reply {
    Token(i64),
    Success,
    /// The caller has a place in the queue.
    Waiting,
    Failure,
    /// An error, or a reply that makes the caller ask again.
    Unknown,
}

impl Reply {
    pub(super) fn is_success(self) -> bool {
        matches!(self, Self::Token(_) | Self::Success)
    }
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) script: String,
    pub(super) effect: Effect,
    pub(super) keys: &'static [&'static str],
    /// Separated by commas.
    pub(super) arguments: String,
}

impl Call {
    /// Returns the calls that the claim named "ours" can make.
    #[rustfmt::skip]
    pub(super) fn all(&State { kind, counter, .. }: &State) -> Vec<Self> {
        use Effect::*;

        let is_mutex = kind == Kind::Mutex;
        let [ours, next, former] = ["ours", "next", "former"].map(|name| kind.value(name));
        let (weight, limit, record) = (kind.weight(), kind.limit(), kind.record());
        let keys = &[LOCK, COUNTER, QUEUE, WAITERS, WEIGHTS][..if is_mutex { 4 } else { 5 }];
        let (block, last_token) = (kind.block(), FLOOR + kind.block() - 1);
        let unused = match block {
            1 => ",".to_owned(),
            _ => format!("{},{counter}", counter - UNUSED),
        };
        // Only readers say when they connected. Each script takes that in a different position.
        let [to_acquire, to_enqueue, to_heartbeats] = match kind {
            Kind::Reader => [",", ",,,,", ""].map(|gap| format!("{gap}{CONNECTED},0")),
            _ => ["", "", ","].map(str::to_owned),
        };
        let mut calls = vec![
            ("adopt", Transfers, keys, format!("{next},{TTL},{FLOOR},{ours},{unused},{weight}")),
            // A retry, after the first request has replaced the former holder.
            ("adopt", Keeps, keys, format!("{ours},{TTL},{FLOOR},{former},,,{weight}")),
            ("check", Confirms, keys, format!("{ours},{weight}")),
            ("commit", Confirms, &[LOCK, WEIGHTS], format!("1,0,{weight},{ours},0,1,PING,0,9e15")),
            ("commit", Confirms, &[LOCK, WEIGHTS], format!("1,0,{weight},{ours},0,1,PING,1,9e15")),
            ("enqueue", Grants, keys, format!("{ours},{FLOOR},{}{to_enqueue}", record.replace(' ', ","))),
            ("force_release", Clears, keys, String::new()),
            ("force_release_owner", Releases, keys, ",ours".to_owned()),
            ("holder", Inspects, keys, ours.clone()),
            ("leave", Releases, keys, format!("{ours},{weight}")),
            ("release", Releases, keys, format!("{ours},{CHANNEL}")),
            ("release", Releases, keys, format!("{ours},{CHANNEL},{unused},{weight}")),
            ("renew", Renews, keys, format!("{ours},{TTL},{weight}")),
            ("retire", Retires, keys, format!("{ours},{TTL},{unused},{weight}")),
        ];
        calls.push(match kind {
            Kind::Mutex | Kind::Writer => ("keep", Keeps, keys, format!("{ours},,{unused},{FLOOR},{TTL},{block},{weight}")),
            _ => ("heartbeats", Grants, keys, format!("{FLOOR},{to_heartbeats},{ours},{record}")),
        });
        if matches!(kind, Kind::Mutex | Kind::Writer) {
            calls.push(("keep", Keeps, keys, format!("{ours},,{unused},{FLOOR},{TTL},{block},{weight},keep")));
        }
        if kind == Kind::Writer {
            calls.push(("downgrade", Renews, keys, format!("{ours},,{unused},{TTL}")));
        }
        if is_mutex {
            let member: &[&str] = &[LOCK, COUNTER, FENCE_OWNER, QUEUE, WAITERS];
            let forced: &[&str] = &[LOCK, COUNTER, QUEUE, WAITERS, FENCE_OWNER];
            let both = &[SECOND_LOCK, LOCK, SPARE, COUNTER, QUEUE, QUEUE, WAITERS, WAITERS];
            let (second, token) = (SECOND_LOCK, AHEAD_OF_CLOCK + 1);
            calls.extend([
                ("acquire", Grants, keys, format!("{ours},{TTL},{FLOOR},{last_token}")),
                ("acquire_all", Grants, both, format!("{TTL},{FLOOR},1,{second},{ours}")),
                ("acquire_member", Grants, member, format!("{ours},{TTL},{FLOOR},{last_token}")),
                ("batch", Grants, keys, format!("1,{TTL},,{ours},{FLOOR}")),
                ("batch", Grants, member, format!("1,{TTL},,{ours},{FLOOR}")),
                ("batch", Releases, keys, format!("0,0,,{ours}")),
                ("check_many", Confirms, &both[..2], format!("{second},{ours}")),
                ("commit", Confirms, &both[..2], format!("2,0,1,{second},{ours},0,1,PING,0,9e15")),
                ("count_visit", Inspects, &[LOCK, SPARE], "2".to_owned()),
                ("force_release", Clears, forced, "quorum".to_owned()),
                ("force_release_owner", Releases, forced, "quorum,ours".to_owned()),
                ("raise", Confirms, member, format!("{ours},{token},{token}")),
                ("raise_all", Confirms, &[LOCK, COUNTER], format!("{token},{ours}")),
                ("raise_all", Confirms, &[SECOND_LOCK, SPARE, LOCK, COUNTER], format!("{token},{second},{ours}")),
                ("renew_many", Renews, &both[..2], format!("{second},{AGED},{ours},{TTL}")),
                ("restore", Restores, member, format!("{ours},{TTL},{token},{token}")),
                ("unwatch", Inspects, &[LOCK], String::new()),
                ("watch", Inspects, &[LOCK], String::new()),
            ]);
        } else {
            calls.push(("acquire", Grants, keys, format!("{ours},{TTL},{FLOOR},{block},{weight},{limit}{to_acquire}")));
            calls.push(("watch", Inspects, keys, String::new()));
        }
        let family = if is_mutex { "" } else { "shared_" };
        let call = |(name, effect, keys, arguments)| Self { script: format!("{family}{name}"), effect, keys, arguments };
        calls.into_iter().map(call).collect()
    }

    /// Returns the name of the script, which is the same for mutexes and shared locks.
    pub(super) fn name(&self) -> &str {
        self.script.trim_start_matches("shared_")
    }

    /// Returns how many tokens the caller reserves.
    pub(super) fn block(&self, kind: Kind) -> i64 {
        match self.name() {
            "acquire" | "acquire_member" | "enqueue" | "keep" => kind.block(),
            _ => 1,
        }
    }

    /// Returns whether the call gives back tokens that the holder has reserved but not used.
    pub(super) fn gives_back(&self, state: &State) -> bool {
        let last_used = state.counter - UNUSED;
        self.arguments.contains(&last_used.to_string())
    }

    pub(super) fn parse(&self, reply: &Value) -> Reply {
        let name = match (self.name(), self.effect) {
            ("batch", Effect::Grants) => "acquire",
            ("batch", _) => "release",
            (name, _) => name,
        };
        let reply = match (name, reply.as_sequence()) {
            ("heartbeats", Some([behind, Value::Int(0), _])) => behind,
            ("heartbeats", Some([_, own, _])) => own,
            ("check_many" | "renew_many", Some([_, own])) => own,
            _ => reply,
        };
        match (name, &numbers(reply)[..]) {
            ("acquire" | "acquire_member", [1]) => Reply::Token(FLOOR),
            ("acquire" | "acquire_member" | "adopt" | "keep", &[1, token])
            | ("acquire_all", &[2, token])
            | ("enqueue" | "heartbeats", &[1 | 2, token]) => Reply::Token(token),
            ("raise" | "raise_all" | "restore", [1]) => Reply::Token(AHEAD_OF_CLOCK + 1),
            // This asks for another heartbeat immediately.
            ("enqueue" | "heartbeats", [0, 1, 0, 0, _]) => Reply::Unknown,
            ("enqueue" | "heartbeats", [0, ..]) => Reply::Waiting,
            (_, []) | ("check_many", [-4]) | ("renew_many", [0]) => Reply::Unknown,
            ("check" | "check_many", [-3 | -2]) => Reply::Failure,
            ("check" | "check_many", [_])
            | ("release" | "leave" | "force_release_owner", [1 | 2])
            | ("commit", [1, _])
            | ("downgrade" | "renew" | "renew_many" | "retire", [1]) => Reply::Success,
            _ => Reply::Failure,
        }
    }
}

fn numbers(reply: &Value) -> Vec<i64> {
    match reply {
        Value::Int(number) => vec![*number],
        Value::Array(items) => items.iter().flat_map(numbers).collect(),
        _ => Vec::new(),
    }
}
