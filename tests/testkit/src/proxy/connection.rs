//! One proxied connection, which applies the rules to each request and reply.

use std::io;
use std::net::TcpListener as StdListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::resp::Frames;
use super::{Messages, Mode, Rules, State};

/// The number of bytes that [`Mode::Drip`] forwards at a time.
const DRIP_BYTES: usize = 7;
const DRIP_INTERVAL: Duration = Duration::from_millis(3);

/// A frame and the time at which it was read. `None` marks the end of the stream.
type Item = Option<(Instant, Vec<u8>)>;

/// Accepts connections until the proxy is dropped.
pub(super) async fn accept(state: Arc<State>, listener: StdListener) {
    let listener = TcpListener::from_std(listener)
        .expect("registering the listener with the runtime should succeed");
    let mut rules = state.rules.subscribe();
    let mut number = 0;
    loop {
        let client = tokio::select! {
            client = listener.accept() => client,
            _ = rules.wait_for(|rules| rules.is_closed) => return,
        };
        let Ok((client, _)) = client else {
            sleep(Duration::from_millis(5)).await;
            continue;
        };
        // Decide everything under one borrow, so that no change can slip in between.
        let rules = state.rules.borrow();
        state.accepted.store(number + 1, Ordering::SeqCst);
        if !rules.refuses {
            let connection = Connection {
                state: Arc::clone(&state),
                number,
                epoch: rules.epoch,
                answered: watch::Sender::default(),
            };
            let port = rules.servers[number % rules.servers.len()];
            tokio::spawn(connection.serve(client, port));
        }
        number += 1;
    }
}

struct Connection {
    state: Arc<State>,
    number: usize,
    /// The rules' epoch when the connection was accepted.
    epoch: u64,
    /// The number of requests that have a reply, from either the server or the proxy.
    answered: watch::Sender<usize>,
}

impl Connection {
    async fn serve(self, client: TcpStream, port: u16) -> io::Result<()> {
        let mut rules = self.state.rules.subscribe();
        let server = TcpStream::connect(("127.0.0.1", port)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        let (requests, request_receiver) = unbounded_channel();
        let (replies, answered) = unbounded_channel();
        let reading = async {
            tokio::join!(
                read(from_client, &requests),
                read(from_server, &replies),
                // The connection only ends after everything that was read has been handled.
                std::future::pending::<()>(),
            )
        };
        tokio::select! {
            _ = reading => Ok(()),
            result = self.forward_requests(request_receiver, to_server, &replies) => result,
            result = self.forward_replies(answered, to_client) => result,
            _ = rules.wait_for(|rules| self.is_cut(rules)) => Ok(()),
        }
    }

    fn is_cut(&self, rules: &Rules) -> bool {
        rules.epoch != self.epoch || rules.is_closed
    }

    async fn forward_requests(
        &self,
        mut requests: UnboundedReceiver<Item>,
        mut to: OwnedWriteHalf,
        replies: &UnboundedSender<Item>,
    ) -> io::Result<()> {
        let mut rules = self.state.rules.subscribe();
        let mut answered = self.answered.subscribe();
        let mut before = 0;
        while let Some(Some((arrived, request))) = requests.recv().await {
            self.check_hold_trigger(&request);
            self.wait_while_held(&mut rules).await;
            if self.is_silent() {
                continue;
            }
            if request == b"*1\r\n$4\r\nPING\r\n" {
                self.state.pings.fetch_add(1, Ordering::SeqCst);
            }
            self.record(&request);
            self.check_silence_trigger(&request);
            let request = self.replacement_for(&request).unwrap_or(request);
            match self.error_reply_for(&request) {
                None => {
                    self.deliver(arrived, &request, &mut to, &mut rules, |r| r.requests)
                        .await?
                }
                Some(error) if error.is_empty() => return Ok(()),
                Some(error) => {
                    // Clients match replies to requests by their order.
                    let _ = answered.wait_for(|answered| *answered >= before).await;
                    let text = String::from_utf8_lossy(&request).into_owned();
                    self.state
                        .refused
                        .lock()
                        .expect("the mutex should not be poisoned")
                        .push(text);
                    let reply = format!("-{error}\r\n").into_bytes();
                    let _ = replies.send(Some((arrived, reply)));
                }
            }
            before += 1;
        }
        self.hide_close_if_silent(&mut rules).await
    }

    async fn forward_replies(
        &self,
        mut replies: UnboundedReceiver<Item>,
        mut to: OwnedWriteHalf,
    ) -> io::Result<()> {
        let mut rules = self.state.rules.subscribe();
        while let Some(Some((arrived, mut reply))) = replies.recv().await {
            let is_push = reply[0] == b'>';
            if !is_push || contains(&reply, "\nsubscribe") || contains(&reply, "\nssubscribe") {
                self.answered.send_modify(|answered| *answered += 1);
            }
            if self.is_silent() || is_push && self.state.rules.borrow().swallows_pushes {
                continue;
            }
            if is_push && contains(&reply, "message\r\n") {
                let messages = self.state.rules.borrow().messages;
                match messages {
                    Messages::Pushed => {}
                    Messages::Plain => reply[0] = b'*',
                    Messages::Swallowed => continue,
                }
            }
            let reply = self.rewrite_reply(reply);
            self.deliver(arrived, &reply, &mut to, &mut rules, |r| r.replies)
                .await?;
        }
        self.hide_close_if_silent(&mut rules).await
    }

    async fn deliver(
        &self,
        arrived: Instant,
        mut bytes: &[u8],
        to: &mut OwnedWriteHalf,
        rules: &mut watch::Receiver<Rules>,
        mode: fn(&Rules) -> Mode,
    ) -> io::Result<()> {
        // `serve` may poll this before it notices that the connection was cut.
        let current_mode = |rules: &mut watch::Receiver<Rules>| {
            let rules = rules.borrow_and_update();
            if self.is_cut(&rules) {
                return Err(io::ErrorKind::ConnectionAborted);
            }
            Ok(mode(&rules))
        };
        while !bytes.is_empty() {
            match current_mode(rules)? {
                Mode::Pass => return to.write_all(bytes).await,
                Mode::Swallow => return Ok(()),
                Mode::Hold => {
                    let _ = rules.changed().await;
                }
                Mode::Delay(delay) => {
                    sleep_until(arrived + delay).await;
                    // Delayed bytes are already in flight, so they arrive unless a partition has begun.
                    if current_mode(rules)? != Mode::Hold {
                        return to.write_all(bytes).await;
                    }
                }
                Mode::Drip => {
                    let (drop, rest) = bytes.split_at(bytes.len().min(DRIP_BYTES));
                    to.write_all(drop).await?;
                    bytes = rest;
                    sleep(DRIP_INTERVAL).await;
                }
                Mode::Reset => {
                    to.write_all(&bytes[..bytes.len() / 2]).await?;
                    to.as_ref().set_zero_linger()?;
                    return Err(io::ErrorKind::ConnectionReset.into());
                }
            }
        }
        Ok(())
    }

    /// Called when one end has closed the connection. If the connection is silent, the other end is
    /// not notified.
    async fn hide_close_if_silent(&self, rules: &mut watch::Receiver<Rules>) -> io::Result<()> {
        if self.is_silent() {
            let _ = rules.wait_for(|rules| rules.is_closed).await;
        }
        Ok(())
    }

    async fn wait_while_held(&self, rules: &mut watch::Receiver<Rules>) {
        let is_held = |rules: &Rules| rules.held.contains(&self.number);
        if is_held(&rules.borrow()) {
            let _waiting = Waiting::new(&self.state.waiting);
            let _ = rules.wait_for(|rules| !is_held(rules)).await;
        }
    }

    fn is_silent(&self) -> bool {
        self.state.rules.borrow().silent.contains(&self.number)
    }

    fn check_hold_trigger(&self, request: &[u8]) {
        self.state.rules.send_if_modified(|rules| {
            let words = rules.hold_trigger.take_if(|words| contains(request, words));
            words.is_some() && rules.held.insert(self.number)
        });
    }

    /// Makes the connection silent from now on if this request contains the trigger.
    fn check_silence_trigger(&self, request: &[u8]) {
        self.state.rules.send_if_modified(|rules| {
            let words = rules
                .silence_trigger
                .take_if(|words| contains(request, words));
            words.is_some() && rules.silent.insert(self.number)
        });
    }

    fn record(&self, request: &[u8]) {
        if let Some(requests) = self.state.requests.get() {
            let words = words_of(&String::from_utf8_lossy(request)).join(" ");
            let mut requests = requests.lock().expect("the mutex should not be poisoned");
            requests.push((self.number, words));
        }
    }

    fn error_reply_for(&self, request: &[u8]) -> Option<String> {
        let rules = self.state.rules.borrow();
        if rules.answers.is_empty() && rules.filter.is_none() {
            return None;
        }
        let request = String::from_utf8_lossy(request);
        let words = words_of(&request);
        let answer = rules.answers.get(*words.first()?).cloned();
        answer.or_else(|| rules.filter?(&words))
    }

    fn rewrite_reply(&self, reply: Vec<u8>) -> Vec<u8> {
        match &self.state.rules.borrow().reply_rewrite {
            Some(rewrite) => rewrite.apply(reply),
            None => reply,
        }
    }

    fn replacement_for(&self, request: &[u8]) -> Option<Vec<u8>> {
        let rules = self.state.rules.borrow();
        if rules.hides_interpreter && contains(request, "tostring(redis)") {
            // The length stays the same, because RESP encodes it.
            let request = String::from_utf8_lossy(request);
            return Some(request.replace("tostring(redis)", "'table: opaque'").into());
        }
        rules.replaced.get(command_of(request)?).cloned()
    }
}

fn words_of(request: &str) -> Vec<&str> {
    // A request starts with the number of arguments, and each argument is preceded by its length.
    request.split("\r\n").skip(2).step_by(2).collect()
}

fn command_of(request: &[u8]) -> Option<&str> {
    let command = request.split(|&byte| byte == b'\n').nth(2)?;
    std::str::from_utf8(command).ok().map(str::trim_end)
}

/// Counts a connection for as long as it is waiting.
struct Waiting<'a>(&'a AtomicUsize);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

fn contains(request: &[u8], words: &str) -> bool {
    let words = words.as_bytes();
    request.windows(words.len()).any(|window| window == words)
}

async fn read(mut from: OwnedReadHalf, to: &UnboundedSender<Item>) {
    let mut frames = Frames::default();
    let mut buffer = vec![0; 64 * 1024];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let arrived = Instant::now();
        for frame in frames.push(&buffer[..length]) {
            let _ = to.send(Some((arrived, frame)));
        }
    }
    if let Some(rest) = frames.rest() {
        let _ = to.send(Some((Instant::now(), rest)));
    }
    let _ = to.send(None);
}
