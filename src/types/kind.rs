//! `Kind`, which says whether a lock is a mutex, a reader, a writer or semaphore permits.

/// The number of permits in a read-write lock, which is more than there can ever be readers. A
/// writer takes all of them.
const MAX_WEIGHT: u64 = 1 << 40;

/// The kind of access that a claim requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Stored as a plain string, like the locks of other libraries.
    Mutex,
    Reader,
    Writer,
    Permits {
        count: u64,
        limit: u64,
    },
}

/// The share of a shared lock that a claim requests: `weight` permits out of `limit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) weight: u64,
    pub(crate) limit: u64,
}

impl Kind {
    /// Returns the share that this kind of lock requests, or `None` for a mutex.
    pub(crate) fn demand(self) -> Option<Demand> {
        let (weight, limit) = match self {
            Self::Mutex => return None,
            Self::Reader => (1, MAX_WEIGHT),
            Self::Writer => (MAX_WEIGHT, MAX_WEIGHT),
            Self::Permits { count, limit } => (count, limit),
        };
        Some(Demand { weight, limit })
    }

    /// Returns `true` if this kind of lock has at most one holder at a time. Only such locks can be
    /// handed over to the next waiter in the same process.
    pub(crate) fn is_exclusive(self) -> bool {
        matches!(self, Self::Mutex | Self::Writer)
    }

    pub(crate) fn is_permits(self) -> bool {
        matches!(self, Self::Permits { .. })
    }

    /// Returns `true` if both kinds of lock can be used on the same key at the same time.
    pub(crate) fn is_compatible_with(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Mutex, Self::Mutex)
                | (Self::Reader | Self::Writer, Self::Reader | Self::Writer)
                | (Self::Permits { .. }, Self::Permits { .. })
        )
    }

    /// Returns `true` if each holder gets a new fencing token. Readers reuse the last writer's
    /// token, because the data cannot change while they hold the lock.
    pub(crate) fn gets_new_fence(self) -> bool {
        self != Self::Reader
    }

    /// Returns the prefix for a claim's value, which tells scripts and operators what kind of lock
    /// it is.
    pub(crate) fn value_prefix(self) -> &'static str {
        match self {
            Self::Mutex => "",
            Self::Reader => "reader:",
            Self::Writer => "writer:",
            Self::Permits { .. } => "permit:",
        }
    }

    /// Returns the name to use for this kind of lock in error messages.
    pub(crate) fn display_name(self) -> &'static str {
        match self {
            Self::Mutex => "a mutex",
            Self::Reader | Self::Writer => "a read-write lock",
            Self::Permits { .. } => "a semaphore",
        }
    }

    /// Returns an error message if this is a request for permits that could never be granted.
    pub(crate) fn problem(self) -> Option<String> {
        let Self::Permits { count, limit } = self else {
            return None;
        };
        if count == 0 {
            Some("at least one permit must be requested".to_owned())
        } else if limit == 0 {
            Some("the permit limit must be at least 1".to_owned())
        } else if count > limit {
            Some(format!("{count} permits exceed the limit of {limit}"))
        } else if limit >= MAX_WEIGHT {
            Some(format!("the permit limit must be below {MAX_WEIGHT}"))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_make_a_writer_exclusive_and_let_readers_share() {
        let demand = |kind: Kind| kind.demand().unwrap();
        let (reader, writer) = (demand(Kind::Reader), demand(Kind::Writer));
        assert_eq!(reader.limit, writer.limit);
        assert!(reader.weight + writer.weight > writer.limit);
        assert!(u64::from(u32::MAX) * reader.weight <= reader.limit);
    }

    #[test]
    fn unsatisfiable_permit_requests_are_rejected() {
        let problem = |count, limit| Kind::Permits { count, limit }.problem();
        assert_eq!(problem(8, 8), None);
        for (count, limit) in [(0, 1), (9, 8), (1, 0), (1, 1 << 40)] {
            assert!(
                problem(count, limit).is_some(),
                "a request for {count} of {limit} permits must be rejected"
            );
        }
    }
}
