//! Starts, pauses, resumes and terminates child processes.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

use crate::wait::{DEADLINE, eventually_blocking};

/// The name of the file that receives a program's output, in the program's folder.
const OUTPUT: &str = "output.log";

/// Returns the command for a program that Debian installs in `/usr/sbin`, which is only on root's
/// `PATH`.
pub(crate) fn system_command(program: &str) -> Command {
    let mut path = env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin");
    let mut command = Command::new(program);
    command.env("PATH", path);
    command
}

/// Starts a program in `folder`, and saves what it prints for [`output_in`].
pub(crate) fn spawn_in(folder: &Path, command: &mut Command) -> io::Result<Child> {
    let output = File::create(folder.join(OUTPUT))?;
    command.stdout(output.try_clone()?).stderr(output);
    command.current_dir(folder).spawn().map_err(|error| {
        let program = command.get_program().display();
        let message = match error.kind() {
            io::ErrorKind::NotFound => {
                format!("{program} is not on the PATH; CONTRIBUTING.md explains how to install it")
            }
            _ => format!("cannot run {program}: {error}"),
        };
        io::Error::new(error.kind(), message)
    })
}

/// Returns the output of the program that was last started in `folder`.
pub(crate) fn output_in(folder: &Path) -> String {
    match fs::read(folder.join(OUTPUT)) {
        Ok(output) => String::from_utf8_lossy(&output).trim().to_owned(),
        Err(error) => format!("(cannot read its output: {error})"),
    }
}

/// Waits until a program is ready or has exited, and returns `true` if it is ready.
pub(crate) fn becomes_ready(child: &mut Child, mut is_ready: impl FnMut() -> bool) -> bool {
    let until = Instant::now() + DEADLINE;
    while Instant::now() < until && matches!(child.try_wait(), Ok(None)) {
        if is_ready() {
            return true;
        }
        thread::sleep(Duration::from_millis(5));
    }
    false
}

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
