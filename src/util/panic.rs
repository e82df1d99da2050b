//! Catches panics in user code, so that our own code can continue afterwards.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `f`, which may call user code such as a waker or a subscriber. Returns `None` if it panics.
///
/// This keeps the panic from affecting other locks: their losses are still reported, their waiters
/// are still woken, and dropping a guard does not panic (P4, P12).
pub(crate) fn catch_panic<T>(f: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(f)).ok()
}
