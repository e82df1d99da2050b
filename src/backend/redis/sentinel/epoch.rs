//! Defines `Epoch`, which shows how recent a sentinel's answer is.

/// The configuration epoch of a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Epoch {
    /// The user is not allowed to run `SENTINEL MASTER`.
    Unknown,
    Known(u64),
}

impl Epoch {
    pub(super) fn is_known(self) -> bool {
        self != Self::Unknown
    }

    pub(super) fn is_lower_than(self, other: Self) -> bool {
        match (self, other) {
            (Self::Known(this), Self::Known(other)) => this < other,
            // An answer that cannot show how recent it is must not overrule one that can.
            (Self::Unknown, Self::Known(_)) => true,
            (_, Self::Unknown) => false,
        }
    }

    pub(super) fn is_higher_than(self, other: Self) -> bool {
        other.is_lower_than(self)
    }
}
