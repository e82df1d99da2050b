//! Pauses, resumes and terminates child processes.

use std::process::Child;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::wait::eventually_blocking;

fn pid(child: &Child) -> Pid {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    pid.expect("a pid")
}

/// Pauses a process. None of its threads is running by the time this returns.
pub fn freeze(child: &Child) {
    kill_process(pid(child), Signal::STOP).expect("our own child");
    let stopped = waitpid(Some(pid(child)), WaitOptions::UNTRACED);
    let (_, status) = stopped.expect("our own child").expect("it was waited for");
    assert!(status.stopped(), "{status:?}");
}

/// Resumes a process that was paused by [`freeze`].
pub fn thaw(child: &Child) {
    kill_process(pid(child), Signal::CONT).expect("our own child");
}

/// Sends `SIGTERM` until the process exits. A redis-server refuses to exit while it is writing its
/// initial append-only file.
pub(crate) fn terminate(child: &mut Child) {
    eventually_blocking("the process ends", || {
        let has_ended = child.try_wait().expect("our own child").is_some();
        if !has_ended {
            kill_process(pid(child), Signal::TERM).expect("our own child");
        }
        has_ended
    });
}

/// Kills a process and waits for it to exit.
pub(crate) fn kill_and_wait(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}
