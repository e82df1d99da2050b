//! Finds the operating system's code in an error, and recognizes that no file descriptor is free.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::sync::Arc;

/// The error codes for reaching the limit of the process, and the limit of the whole system.
#[cfg(unix)]
const CODES: [i32; 2] = {
    use rustix::io::Errno;
    [Errno::MFILE.raw_os_error(), Errno::NFILE.raw_os_error()]
};
/// `ERROR_TOO_MANY_OPEN_FILES` and `WSAEMFILE` on Windows.
#[cfg(not(unix))]
const CODES: [i32; 2] = [4, 10024];

/// Returns `true` if `error` or one of its sources is "too many open files".
pub(crate) fn is_out_of_descriptors(error: &(dyn Error + 'static)) -> bool {
    os_error_code(error).is_some_and(|code| CODES.contains(&code))
}

/// Returns the operating system's code for `error` or one of its sources.
pub(crate) fn os_error_code(error: &(dyn Error + 'static)) -> Option<i32> {
    successors(Some(error), |&error| error.source()).find_map(|error| {
        // redis-rs keeps the source of its errors in an `Arc`.
        let error = match error.downcast_ref::<Arc<dyn Error + Send + Sync>>() {
            Some(shared) => &**shared,
            None => error,
        };
        error.downcast_ref().and_then(io::Error::raw_os_error)
    })
}
