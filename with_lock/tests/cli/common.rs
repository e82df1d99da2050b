//! Helpers for running `with_lock` and inspecting the result.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Once};
use std::thread;
use std::time::Instant;

use redis::FromRedisValue;
use rustix::process::{Pid, Signal, kill_process};
use testkit::{DEADLINE, Server, eventually_blocking};

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_with_lock");
/// The options for a mutex, a writer and a permit, each of which excludes a second run.
pub(crate) const KINDS: [&str; 3] = ["", "--exclusive", "--permits 1"];

/// Returns a command that runs `with_lock` against `server` with the arguments in `line`. It never
/// runs in a terminal's foreground, even if the tests do.
pub(crate) fn with_lock(server: &Server, line: &str) -> Command {
    let mut command = on_server(server, Command::new(PROGRAM));
    if line.contains("--restart-grace") {
        command.env("REDIS_URL", testkit::bare(server.url()));
    }
    command.args(line.split_whitespace());
    command
}

/// Returns a command that runs a shell line invoking `with_lock`, in the server's directory.
pub(crate) fn shell(server: &Server, line: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", line]).current_dir(server.folder());
    on_server(server, command)
}

/// Configures a command that runs `with_lock` so that it does not depend on the tests' environment.
pub(crate) fn on_server(server: &Server, mut command: Command) -> Command {
    command
        .env("REDIS_URL", server.url())
        .env_remove("REDIS_USERNAME")
        .env_remove("REDIS_PASSWORD")
        .env_remove("REDIS_PASSWORD_FILE")
        .stdin(Stdio::null())
        .process_group(0);
    command
}

/// Writes an executable file from a separate process. If this process had the file open, children
/// spawned by other tests would inherit the descriptor, and the file could not be executed until
/// they closed it.
pub(crate) fn write_script(path: &Path, text: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", "printf %s \"$1\" >\"$0\" && chmod 755 \"$0\""]);
    assert!(command.arg(path).arg(text).status().unwrap().success());
}

/// Under `nohup` or in the background, the tests ignore some signals, and their children would
/// inherit that. A no-op handler has the same effect on the tests, but is not inherited.
fn stop_inheriting_ignored_signals() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        for signal in signals_in(&status, "SigIgn:") {
            signal_hook::flag::register(signal, Arc::default())
                .expect("the ignored signal should be catchable");
        }
    });
}

/// Returns the signals that a field of `/proc/PID/status` lists, excluding real-time signals.
pub(crate) fn signals_in(status: &str, field: &str) -> Vec<i32> {
    let mask = status.lines().find_map(|line| line.strip_prefix(field));
    let mask = u128::from_str_radix(mask.unwrap_or("0").trim(), 16)
        .expect("the field should be a hexadecimal mask");
    (1..32)
        .filter(|signal| mask >> (signal - 1) & 1 == 1)
        .collect()
}

/// The lines read from a pipe, including their terminators. Waiting for a line times out after
/// [`DEADLINE`].
struct Lines(Receiver<String>);

impl Lines {
    fn of(pipe: impl Read + Send + 'static) -> Self {
        let (sender, receiver) = channel();
        thread::spawn(move || {
            let mut pipe = BufReader::new(pipe);
            let mut line = String::new();
            while pipe
                .read_line(&mut line)
                .expect("the output should be UTF-8")
                > 0
            {
                let _ = sender.send(std::mem::take(&mut line));
            }
        });
        Self(receiver)
    }
}

impl Iterator for Lines {
    type Item = String;

    fn next(&mut self) -> Option<String> {
        let line = self.0.recv_timeout(DEADLINE);
        assert_ne!(
            line,
            Err(RecvTimeoutError::Timeout),
            "the process should print a line or close its output before the deadline"
        );
        line.ok()
    }
}

/// How a run ended.
#[derive(Debug)]
pub(crate) struct End {
    /// The exit status.
    pub(crate) code: Option<i32>,
    /// The signal that terminated the process.
    pub(crate) signal: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs `with_lock` with the arguments in `line` and a shell command.
pub(crate) fn run(server: &Server, line: &str, shell: impl AsRef<OsStr>) -> End {
    end_of(with_lock(server, line).arg("-c").arg(shell))
}

pub(crate) fn end_of(command: &mut Command) -> End {
    Running::start(command).end()
}

/// A run in progress.
pub(crate) struct Running {
    child: Child,
    stdout: Lines,
    stderr: Lines,
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        stop_inheriting_ignored_signals();
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the program should start");
        let stdout = Lines::of(child.stdout.take().unwrap());
        let stderr = Lines::of(child.stderr.take().unwrap());
        Self {
            child,
            stdout,
            stderr,
        }
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed()).unwrap()
    }

    /// Waits for the next line that the command prints. Returns an empty string at the end of the
    /// output.
    pub(crate) fn line(&mut self) -> String {
        let line = self.stdout.next().unwrap_or_default();
        line.trim_end().to_owned()
    }

    /// Waits for the next line on stderr, which [`Self::end`] then no longer returns.
    pub(crate) fn diagnostic(&mut self) -> String {
        self.stderr.next().unwrap_or_default()
    }

    /// Writes to the command's stdin.
    pub(crate) fn write(&mut self, text: &str) {
        let stdin = self
            .child
            .stdin
            .as_mut()
            .expect("the test should have piped stdin");
        stdin
            .write_all(text.as_bytes())
            .expect("the process should still have its stdin open");
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("the process to signal should still exist");
    }

    pub(crate) fn end(mut self) -> End {
        drop(self.child.stdin.take());
        let stdout = self.stdout.by_ref().collect();
        let stderr = self.stderr.by_ref().collect();
        let status = self.child.wait().unwrap();
        End {
            code: status.code(),
            signal: status.signal(),
            stdout,
            stderr,
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // This cleans up after a failed test. The watcher then terminates the job.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command on the server.
pub(crate) fn ask<T: FromRedisValue>(server: &Server, line: &str) -> T {
    let words: Vec<&str> = line.split_whitespace().collect();
    server.command(&words)
}

/// Returns all keys except the fencing counters, which are kept for an hour.
pub(crate) fn keys_left(server: &Server) -> Vec<String> {
    let keys: Vec<String> = ask(server, "KEYS *");
    keys.into_iter()
        .filter(|key| !key.ends_with(":fence"))
        .collect()
}

/// Waits until the lock has `count` waiters.
pub(crate) fn eventually_waiting(server: &Server, key: &str, count: u64) {
    eventually_blocking("the queue has the expected number of waiters", || {
        ask::<u64>(server, &format!("ZCARD {{{key}}}:lock-queue")) == count
    });
}

/// Returns the state letter of a process, such as `T` if it is stopped.
pub(crate) fn state(pid: &str) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit(") ").next()?.chars().next()
}

/// Returns whether a process exists and is not a zombie.
pub(crate) fn lives(pid: &str) -> bool {
    !matches!(state(pid), None | Some('Z' | 'X'))
}

pub(crate) fn as_pid(text: &str) -> Pid {
    Pid::from_raw(text.parse().expect("the job should have printed a PID")).unwrap()
}

/// Retries a run whose `--wait` expires for as long as it reports Redis as unavailable. Its last
/// request times out after 100 ms, which a healthy server on a busy machine can exceed.
pub(crate) fn answered(mut run: impl FnMut() -> End) -> End {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let end = run();
        if end.code != Some(69) || Instant::now() >= deadline {
            return end;
        }
    }
}
