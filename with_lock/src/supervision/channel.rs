//! The socket that connects with_lock to its watcher. When either process dies, the other one sees
//! the socket close.
//!
//! The watcher receives the socket as its stdin, because that is the only way to pass it without
//! `unsafe`. The first message therefore carries the real stdin, for the command to use. All later
//! messages are lines of text: with_lock sends [`Heartbeat`]s, and the watcher sends [`Report`]s.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recv, recvmsg, sendmsg,
};
use rustix::process::Pid;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use crate::supervision::heartbeat::Heartbeat;
use crate::system::tree::parse_pid;

/// Enough bytes for all unread reports. The watcher only sends a few while with_lock is stopped.
const MAX_UNREAD: usize = 1024;

/// The events that the watcher reports to with_lock.
pub(crate) enum Report {
    Started(Pid),
    /// The watcher has suspended the job.
    Suspended,
    /// The watcher has since received a heartbeat that lets the job run, and leaves it to with_lock
    /// to resume it. Waiting for this ensures that the job does not run without a working watcher.
    Resumable,
    CommandEnded(ExitStatus),
    AllEnded,
}

/// One end of the socket.
pub(crate) struct Channel {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: Arc<OwnedWriteHalf>,
}

impl Channel {
    /// Creates the socket pair. Returns with_lock's side, and the descriptor to use as the
    /// watcher's stdin.
    pub(crate) fn open() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = net::UnixStream::pair()?;
        let stdin = io::stdin();
        let files = [stdin.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        let data = [IoSlice::new(&[0])];
        sendmsg(&ours, &data, &mut control, SendFlags::empty())?;
        Ok((Self::new(ours)?, theirs.into()))
    }

    /// Opens the channel in the watcher process. Returns the watcher's side, and the descriptor to
    /// use as the command's stdin.
    pub(crate) fn accept() -> io::Result<(Self, OwnedFd)> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let mut data = [IoSliceMut::new(&mut byte)];
        recvmsg(&socket, &mut data, &mut control, RecvFlags::empty())?;
        let stdin = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        let stdin = stdin.ok_or_else(|| io::Error::other("with_lock did not send its stdin"))?;
        fcntl_setfd(&stdin, FdFlags::CLOEXEC)?;
        Ok((Self::new(socket.into())?, stdin))
    }

    fn new(socket: net::UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let (reader, writer) = UnixStream::from_std(socket)?.into_split();
        let lines = BufReader::new(reader).lines();
        let writer = Arc::new(writer);
        Ok(Self { lines, writer })
    }

    pub(crate) fn send_heartbeat(&self, heartbeat: Heartbeat) {
        self.send(&match heartbeat {
            Heartbeat::Held { until } => format!("held {}", until.as_micros()),
            Heartbeat::Lost { clean_up_until } => format!("lost {}", clean_up_until.as_micros()),
        });
    }

    /// Waits for the next heartbeat. Returns `None` if with_lock has exited. Cancel safe.
    pub(crate) async fn next_heartbeat(&mut self) -> Option<Heartbeat> {
        let line = self.next_line().await?;
        let (state, micros) = line.split_once(' ')?;
        let time = Duration::from_micros(micros.parse().ok()?);
        match state {
            "held" => Some(Heartbeat::Held { until: time }),
            "lost" => Some(Heartbeat::Lost {
                clean_up_until: time,
            }),
            _ => None,
        }
    }

    pub(crate) fn send_report(&self, report: &Report) {
        self.send(&match report {
            Report::Started(pid) => format!("started {pid}"),
            Report::Suspended => "job suspended".to_owned(),
            Report::Resumable => "job resumable".to_owned(),
            Report::CommandEnded(status) => format!("ended {}", status.into_raw()),
            Report::AllEnded => "ended all".to_owned(),
        });
    }

    /// Waits for the next report. Returns `None` if the watcher has exited. Cancel safe.
    pub(crate) async fn next_report(&mut self) -> Option<Report> {
        let line = self.next_line().await?;
        Some(match line.split_once(' ')? {
            ("started", pid) => Report::Started(parse_pid(pid)?),
            ("job", "suspended") => Report::Suspended,
            ("job", "resumable") => Report::Resumable,
            ("ended", "all") => Report::AllEnded,
            ("ended", status) => Report::CommandEnded(ExitStatus::from_raw(status.parse().ok()?)),
            _ => return None,
        })
    }

    /// Returns a function that tells whether the report of the command's end is waiting in the
    /// socket. It asks the kernel, because tokio only learns of new data when the runtime polls.
    pub(crate) fn end_probe(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let writer = Arc::clone(&self.writer);
        move || {
            let mut bytes = [0; MAX_UNREAD];
            let peeked = recv((*writer).as_ref(), &mut bytes, RecvFlags::PEEK);
            peeked.is_ok_and(|(length, _)| reports_end(&bytes[..length]))
        }
    }

    /// Returns whether the report of the command's end has left the socket together with an earlier
    /// report, and [`Self::next_report`] has not returned it yet.
    pub(crate) fn has_buffered_end(&mut self) -> bool {
        reports_end(self.lines.get_mut().buffer())
    }

    /// Sends a line without blocking. The socket can only fill up with heartbeats while the watcher
    /// is suspended, and dropping one is harmless because the next one supersedes it.
    fn send(&self, line: &str) {
        let socket = (*self.writer).as_ref();
        let _ = rustix::io::write(socket, format!("{line}\n").as_bytes());
    }

    async fn next_line(&mut self) -> Option<String> {
        self.lines.next_line().await.ok()?
    }
}

fn reports_end(reports: &[u8]) -> bool {
    let mut lines = reports.split(|&byte| byte == b'\n');
    lines.any(|line| line.starts_with(b"ended "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_end_of_the_command_is_seen_before_its_report_is_read() {
        let (ours, theirs) = net::UnixStream::pair().unwrap();
        let (mut ours, theirs) = (Channel::new(ours).unwrap(), Channel::new(theirs).unwrap());
        let is_in_socket = ours.end_probe();
        theirs.send_report(&Report::Suspended);
        assert!(!is_in_socket());
        theirs.send_report(&Report::CommandEnded(ExitStatus::default()));
        assert!(is_in_socket());

        // This moves the second report from the socket to the buffer.
        assert!(matches!(ours.next_report().await, Some(Report::Suspended)));
        assert!(ours.has_buffered_end());
        let report = ours.next_report().await;
        assert!(matches!(report, Some(Report::CommandEnded(_))));
    }
}
