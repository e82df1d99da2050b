//! Synchronization primitives for code that is covered by the loom models. These are loom's types
//! when running the models, and the regular types otherwise.
//!
//! Run the models with `RUSTFLAGS="--cfg redlease_loom" cargo test --lib models`. They explore
//! every possible interleaving of their threads, and every value that an atomic load may return.

#[cfg(not(all(test, redlease_loom)))]
pub(crate) use parking_lot::{Mutex, MutexGuard};
#[cfg(not(all(test, redlease_loom)))]
pub(crate) use std::sync::atomic::AtomicU64;

#[cfg(all(test, redlease_loom))]
pub(crate) use self::modelled::Mutex;
#[cfg(all(test, redlease_loom))]
pub(crate) use loom::sync::MutexGuard;
#[cfg(all(test, redlease_loom))]
pub(crate) use loom::sync::atomic::AtomicU64;

#[cfg(all(test, redlease_loom))]
mod modelled {
    use loom::sync::MutexGuard;

    /// Wraps loom's mutex in the `parking_lot` API.
    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(loom::sync::Mutex<T>);

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(loom::sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            self.0
                .lock()
                .expect("no thread of a loom model should panic while holding the mutex")
        }
    }
}
