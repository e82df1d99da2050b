//! `Kind`: whether a lock is a mutex, a reader, a writer or permits.

/// The limit of a read-write lock: larger than any number of readers. A writer takes all of it.
const MAX_WEIGHT: u64 = 1 << 40;

/// What a claim takes of its key.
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

/// What a claim on a shared lock asks for: `weight` permits out of `limit`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    pub(crate) weight: u64,
    pub(crate) limit: u64,
}

impl Kind {
    /// Returns the share of a shared lock that this kind asks for; `None` for a mutex.
    pub(crate) fn demand(self) -> Option<Demand> {
        let (weight, limit) = match self {
            Self::Mutex => return None,
            Self::Reader => (1, MAX_WEIGHT),
            Self::Writer => (MAX_WEIGHT, MAX_WEIGHT),
            Self::Permits { count, limit } => (count, limit),
        };
        Some(Demand { weight, limit })
    }

    /// Whether locks of this kind have at most one holder at a time, so that a holder can hand its
    /// claim over to the next waiter of its process.
    pub(crate) fn is_exclusive(self) -> bool {
        matches!(self, Self::Mutex | Self::Writer)
    }

    pub(crate) fn is_of_permits(self) -> bool {
        matches!(self, Self::Permits { .. })
    }

    /// Whether locks of both kinds can use the same key at the same time.
    pub(crate) fn is_compatible_with(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Mutex, Self::Mutex)
                | (Self::Reader | Self::Writer, Self::Reader | Self::Writer)
                | (Self::Permits { .. }, Self::Permits { .. })
        )
    }

    /// Whether a holder gets a fencing token of its own. A reader gets the last writer's token,
    /// because the data does not change while it reads.
    pub(crate) fn takes_number(self) -> bool {
        self != Self::Reader
    }

    /// The prefix of a claim's value, which shows scripts and people what kind of lock it is.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Mutex => "",
            Self::Reader => "reader:",
            Self::Writer => "writer:",
            Self::Permits { .. } => "permit:",
        }
    }

    /// The name of this kind of lock in error messages.
    pub(crate) fn named(self) -> &'static str {
        match self {
            Self::Mutex => "a mutex",
            Self::Reader | Self::Writer => "a read-write lock",
            Self::Permits { .. } => "a semaphore",
        }
    }

    /// Returns why a request for these permits could never be granted, if that is so.
    pub(crate) fn problem(self) -> Option<String> {
        let Self::Permits { count, limit } = self else {
            return None;
        };
        if count == 0 {
            Some("at least one permit must be requested".to_owned())
        } else if limit == 0 {
            Some("the limit of permits must be at least 1".to_owned())
        } else if count > limit {
            Some(format!("{count} permits do not fit into {limit}"))
        } else if limit >= MAX_WEIGHT {
            Some(format!("the limit of permits must be below {MAX_WEIGHT}"))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_fits_beside_nobody_and_readers_fit_beside_each_other() {
        let demand = |kind: Kind| kind.demand().unwrap();
        let (reader, writer) = (demand(Kind::Reader), demand(Kind::Writer));
        assert_eq!(reader.limit, writer.limit);
        assert!(reader.weight + writer.weight > writer.limit);
        assert!(u64::from(u32::MAX) * reader.weight <= reader.limit);
    }

    #[test]
    fn permits_that_can_never_be_had_are_named() {
        let problem = |count, limit| Kind::Permits { count, limit }.problem();
        assert_eq!(problem(8, 8), None);
        for (count, limit) in [(0, 1), (9, 8), (1, 0), (1, 1 << 40)] {
            assert!(problem(count, limit).is_some(), "{count} of {limit}");
        }
    }
}
