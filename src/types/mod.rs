//! Plain values: the key of a lock, its kind, its value, its options and its holders; and related times.

pub(crate) mod holder;
pub(crate) mod key;
pub(crate) mod kind;
pub(crate) mod options;
pub(crate) mod timing;
pub(crate) mod value;
