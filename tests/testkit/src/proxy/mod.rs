//! A TCP proxy in front of a server, which injects all the network faults that the tests and the
//! torture test need.
//!
//! It understands RESP, so it can single out pushes and individual commands. A connection that does
//! not start with RESP is forwarded as raw bytes.

mod connection;
mod resp;
mod rewrite;
mod sharding;

use std::collections::{HashMap, HashSet};
use std::mem;
use std::slice;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;

use crate::launch::Port;
use crate::url::NO_GRACE;
use connection::accept;
use rewrite::Rewrite;
pub use sharding::ShardingProxy;

/// What the proxy does with the traffic in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Forwards it.
    #[default]
    Pass,
    /// Holds it until the mode changes, like TCP, which delivers it once a partition has healed.
    Hold,
    /// Discards it.
    Swallow,
    /// Adds this much latency. The delays of consecutive frames do not accumulate.
    Delay(Duration),
    /// Forwards it a few bytes at a time.
    Drip,
    /// Forwards half of the next frame, and then resets the connection.
    Reset,
}

/// A proxy that forwards everything until it is told otherwise. It stops on drop.
///
/// A rule applies to everything that is sent after the method that sets it has returned.
///
/// The connections that it accepts are numbered from 0.
#[derive(Debug)]
pub struct Proxy {
    port: u16,
    state: Arc<State>,
}

#[derive(Debug)]
struct State {
    rules: watch::Sender<Rules>,
    /// The number of connections accepted so far.
    accepted: AtomicUsize,
    /// The number of `PING`s received so far.
    pings: AtomicUsize,
    /// The number of connections with a request that is waiting for [`Proxy::resume_connection`].
    waiting: AtomicUsize,
    /// The requests that the proxy itself answered with an error.
    refused: Mutex<Vec<String>>,
    /// The connection and the words of each request since [`Proxy::record_requests`].
    requests: OnceLock<Mutex<Vec<(usize, String)>>>,
}

#[derive(Debug, Default)]
struct Rules {
    /// The ports that new connections are forwarded to in turn.
    servers: Vec<u16>,
    requests: Mode,
    replies: Mode,
    refuses: bool,
    /// Existing connections are closed when this number changes.
    epoch: u64,
    /// The proxy has been dropped.
    is_closed: bool,
    swallows_pushes: bool,
    hides_interpreter: bool,
    messages: Messages,
    /// Commands that do not reach the server, and the error to reply with instead.
    answers: HashMap<String, String>,
    /// Commands that are replaced with another request.
    replaced: HashMap<String, Vec<u8>>,
    /// Decides from a request's arguments whether to reply with an error instead of forwarding it.
    filter: Option<RequestFilter>,
    reply_rewrite: Option<Arc<Rewrite>>,
    /// Connections whose requests are held.
    held: HashSet<usize>,
    /// The next connection to send these bytes is held, starting with that request.
    hold_trigger: Option<String>,
    /// The next connection to send these bytes goes silent after sending them.
    silence_trigger: Option<String>,
    /// Connections that no longer carry anything in either direction.
    silent: HashSet<usize>,
}

/// How Pub/Sub messages reach a RESP3 client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Messages {
    /// As pushes.
    #[default]
    Pushed,
    /// As plain arrays, which look like replies. This is how Kvrocks sends them.
    Plain,
    /// Not at all, although subscriptions are confirmed.
    Swallowed,
}

/// Returns the error to refuse a request with, or `None` to let it through.
pub type RequestFilter = fn(&[&str]) -> Option<String>;

/// Returns the runtime that the proxies run on. It is separate from their users' runtimes, because
/// tests block those.
pub fn runtime() -> &'static Handle {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(2).thread_name("proxies");
        builder
            .enable_all()
            .build()
            .expect("the runtime should start")
    });
    RUNTIME.handle()
}

impl Proxy {
    /// Starts a proxy for the server on the given loopback port.
    pub fn in_front_of(server: u16) -> Self {
        let listener = Port::listen();
        listener
            .set_nonblocking(true)
            .expect("making the listener non-blocking should succeed");
        let port = listener
            .local_addr()
            .expect("the listener should have a local address")
            .port();
        let rules = Rules {
            servers: vec![server],
            ..Rules::default()
        };
        let state = Arc::new(State {
            rules: watch::Sender::new(rules),
            accepted: AtomicUsize::new(0),
            pings: AtomicUsize::new(0),
            waiting: AtomicUsize::new(0),
            refused: Mutex::default(),
            requests: OnceLock::new(),
        });
        runtime().spawn(accept(Arc::clone(&state), listener));
        Self { port, state }
    }

    /// Returns the loopback port that the proxy listens on.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the proxy's address.
    pub fn server(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the proxy's URL.
    pub fn url(&self) -> String {
        format!("redis://{}/{NO_GRACE}", self.server())
    }

    /// Forwards new connections to the server on another port. Existing connections are not
    /// affected.
    pub fn redirect_to(&self, server: u16) {
        self.balance([server]);
    }

    /// Forwards new connections to these ports in turn, like a load balancer.
    pub fn balance(&self, servers: impl IntoIterator<Item = u16>) {
        self.change(|rules| rules.servers = servers.into_iter().collect());
    }

    /// Sets how requests and replies are handled from now on.
    pub fn set(&self, requests: Mode, replies: Mode) {
        self.change(|rules| (rules.requests, rules.replies) = (requests, replies));
    }

    /// Resumes forwarding, starting with anything that was held, and accepts connections again.
    pub fn pass(&self) {
        self.change(|rules| {
            (rules.requests, rules.replies) = (Mode::Pass, Mode::Pass);
            rules.refuses = false;
        });
    }

    /// Holds all traffic in both directions, like a network that will deliver it later.
    pub fn hold(&self) {
        self.set(Mode::Hold, Mode::Hold);
    }

    /// Forwards requests to the server, but discards its replies.
    pub fn swallow_replies(&self) {
        self.set(Mode::Pass, Mode::Swallow);
    }

    /// Closes all connections. New ones are still accepted.
    pub fn cut(&self) {
        self.change(|rules| rules.epoch += 1);
    }

    /// Closes all connections, and closes new ones immediately.
    pub fn refuse(&self) {
        self.change(|rules| {
            rules.refuses = true;
            rules.epoch += 1;
        });
    }

    /// Discards all pushes from now on.
    pub fn swallow_pushes(&self) {
        self.change(|rules| rules.swallows_pushes = true);
    }

    /// Sets how Pub/Sub messages reach clients from now on.
    pub fn send_messages(&self, messages: Messages) {
        self.change(|rules| rules.messages = messages);
    }

    /// Makes the server appear to predate RESP3 from now on.
    pub fn refuse_hello(&self) {
        self.answer("HELLO", "ERR unknown command 'HELLO'");
    }

    /// Makes the server appear to hide the address of its Lua interpreter from now on, as Redis 8.12 does.
    /// This changes the digest of a script that asks for it.
    pub fn hide_interpreter(&self) {
        self.change(|rules| rules.hides_interpreter = true);
    }

    /// Replies to `command` with `error` from now on. If `error` is empty, closes the connection
    /// instead.
    pub fn answer(&self, command: &str, error: &str) {
        self.change(|rules| {
            let answers = &mut rules.answers;
            answers.insert(command.to_owned(), error.to_owned());
        });
    }

    /// Sends `words` to the server instead of `command` from now on.
    pub fn replace(&self, command: &str, words: &[&str]) {
        let mut request = format!("*{}\r\n", words.len());
        for word in words {
            request += &format!("${}\r\n{word}\r\n", word.len());
        }
        self.change(|rules| {
            let replaced = &mut rules.replaced;
            replaced.insert(command.to_owned(), request.into_bytes());
        });
    }

    /// Refuses the requests that `filter` rejects from now on.
    pub fn set_filter(&self, filter: RequestFilter) {
        self.change(|rules| rules.filter = Some(filter));
    }

    /// Replaces `words` with `others` in replies from now on. Inside a bulk string, the replacement
    /// must not be longer.
    ///
    /// Panics when the proxy is dropped or gets another rewrite, unless a reply has matched.
    pub fn rewrite_replies(&self, words: &str, others: &str) {
        Self::rewrite_replies_of(slice::from_ref(self), words, others);
    }

    /// Like [`Self::rewrite_replies`], but a match on one of the proxies is enough.
    pub fn rewrite_replies_of(proxies: &[Self], words: &str, others: &str) {
        let rewrite = Arc::new(Rewrite::new(words, others));
        for proxy in proxies {
            proxy.set_rewrite(Some(Arc::clone(&rewrite)));
        }
    }

    /// Lets `command` reach the server again.
    pub fn unblock_command(&self, command: &str) {
        self.change(|rules| {
            rules.answers.remove(command);
            rules.replaced.remove(command);
        });
    }

    /// Holds the requests on one connection.
    pub fn hold_connection(&self, connection: usize) {
        self.change(|rules| {
            rules.held.insert(connection);
        });
    }

    /// Like [`Self::hold_connection`], starting with the next request that contains `words`.
    pub fn hold_connection_at(&self, words: &str) {
        self.change(|rules| rules.hold_trigger = Some(words.to_owned()));
    }

    /// Resumes forwarding the requests on a connection.
    pub fn resume_connection(&self, connection: usize) {
        self.change(|rules| {
            rules.held.remove(&connection);
        });
    }

    /// Returns the number of connections with a request that is held by [`Self::hold_connection`].
    pub fn waiting(&self) -> usize {
        self.state.waiting.load(Ordering::SeqCst)
    }

    /// Silences the connection that carries the next request containing `words`. The server
    /// receives that request, but its reply and all later traffic are discarded, and the connection
    /// stays open.
    pub fn go_silent_after(&self, words: &str) {
        self.change(|rules| rules.silence_trigger = Some(words.to_owned()));
    }

    /// Forgets the existing connections, as a firewall would. They no longer carry anything in
    /// either direction, and neither end is notified. New connections are still accepted.
    pub fn blackhole_connections(&self) {
        let accepted = self.accepted();
        self.change(|rules| rules.silent.extend(0..accepted));
    }

    /// Returns the number of connections accepted so far.
    pub fn accepted(&self) -> usize {
        self.state.accepted.load(Ordering::SeqCst)
    }

    /// Returns the number of `PING`s received so far.
    pub fn pings(&self) -> usize {
        self.state.pings.load(Ordering::SeqCst)
    }

    /// Returns the number of requests containing `words` that the proxy itself answered with an
    /// error.
    pub fn refused(&self, words: &str) -> usize {
        let refused = self
            .state
            .refused
            .lock()
            .expect("the mutex should not be poisoned");
        refused.iter().filter(|it| it.contains(words)).count()
    }

    /// Keeps the requests from now on, for [`Self::requests_with`] and [`Self::requests_from`].
    pub fn record_requests(&self) {
        self.state.requests.get_or_init(Mutex::default);
    }

    /// Returns the requests that contain `words`.
    pub fn requests_with(&self, words: &str) -> Vec<String> {
        let all = self.recorded().into_iter().map(|(_, request)| request);
        all.filter(|request| request.contains(words)).collect()
    }

    /// Returns the first request that contains `words`, and the later ones on its connection.
    pub fn requests_from(&self, words: &str) -> Vec<String> {
        let all = self.recorded();
        let later = all.iter().skip_while(|(_, it)| !it.contains(words));
        let connection = later.clone().next().map(|(connection, _)| connection);
        let later = later.filter(|(other, _)| Some(other) == connection);
        later.map(|(_, request)| request.clone()).collect()
    }

    fn recorded(&self) -> Vec<(usize, String)> {
        let all = self.state.requests.get();
        let all = all.expect("`record_requests` should have been called");
        let all = all.lock().expect("the mutex should not be poisoned");
        all.clone()
    }

    /// Drops the previous rewrite on the caller's thread, so that its panic fails the test.
    fn set_rewrite(&self, mut rewrite: Option<Arc<Rewrite>>) {
        self.change(|rules| mem::swap(&mut rules.reply_rewrite, &mut rewrite));
    }

    fn change(&self, change: impl FnOnce(&mut Rules)) {
        self.state.rules.send_modify(change);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.change(|rules| rules.is_closed = true);
        self.set_rewrite(None);
    }
}
