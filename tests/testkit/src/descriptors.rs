//! Raises the process's soft limit of open files, which is only 256 by default on macOS.

use std::sync::Once;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::capabilities::print_uncaptured;

/// The number of descriptors that the tests are known to fit in, because CI allows no more.
const NEEDED: u64 = 1_024;

/// The soft limit to ask for. We cannot simply use the hard limit, because macOS reports it as
/// unlimited but refuses a soft limit above `kern.maxfilesperproc`, whose default is at least 10,240.
const WANTED: u64 = 4 * NEEDED;

/// Raises the soft limit on the first call only, so that a test can still lower it afterwards.
pub(crate) fn raise_soft_limit() {
    static RAISED: Once = Once::new();
    RAISED.call_once(|| {
        let limit = getrlimit(Resource::Nofile);
        let Some(soft) = limit.current else { return };
        let raised = WANTED.min(limit.maximum.unwrap_or(WANTED)).max(soft);
        let new_limit = Rlimit {
            current: Some(raised),
            ..limit
        };
        let allowed = setrlimit(Resource::Nofile, new_limit).map_or(soft, |()| raised);
        if allowed < NEEDED {
            print_uncaptured(&format!(
                "this process may only open {allowed} files, but the tests need up to {NEEDED}: \
                 raise `ulimit -n`"
            ));
        }
    });
}
