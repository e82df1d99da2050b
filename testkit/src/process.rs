//! Pauses, resumes and terminates child processes.

use std::process::Child;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::wait::eventually_blocking;

fn pid(child: &Child) -> Pid {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    pid.expect("the child's process ID should be valid")
}

/// Pauses a process. None of its threads is running by the time this returns.
pub fn freeze(child: &Child) {
    kill_process(pid(child), Signal::STOP).expect("sending SIGSTOP to the child should succeed");
    let stopped = waitpid(Some(pid(child)), WaitOptions::UNTRACED);
    let (_, status) = stopped
        .expect("waiting for the child process should succeed")
        .expect("waitpid should return the child's status");
    assert!(
        status.stopped(),
        "the child should be stopped, but is {status:?}"
    );
}

/// Resumes a process that was paused by [`freeze`].
pub fn thaw(child: &Child) {
    kill_process(pid(child), Signal::CONT).expect("sending SIGCONT to the child should succeed");
}

/// Sends `SIGTERM` until the process exits. A redis-server refuses to exit while it is writing its
/// initial append-only file.
pub(crate) fn terminate(child: &mut Child) {
    eventually_blocking("the child process exits", || {
        let has_ended = child
            .try_wait()
            .expect("waiting for the child process should succeed")
            .is_some();
        if !has_ended {
            kill_process(pid(child), Signal::TERM)
                .expect("sending SIGTERM to the child should succeed");
        }
        has_ended
    });
}

/// Kills a process and waits for it to exit.
pub(crate) fn kill_and_wait(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}
