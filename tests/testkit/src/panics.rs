//! Panics that a test causes deliberately.

/// Panics without running the panic hook. With `RUST_BACKTRACE` set, the hook resolves a backtrace,
/// which blocks the thread for many seconds on a busy machine, while leases and timeouts run out.
pub fn panic_on_purpose() -> ! {
    std::panic::resume_unwind(Box::new("the test panics on purpose"))
}
