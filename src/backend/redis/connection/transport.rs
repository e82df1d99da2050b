//! Passes commands to redis-rs, and spawns tasks on the runtime that drives their connection.

use std::pin::Pin;
use std::task::{Context, Waker};

use futures_util::future::{MaybeDone, maybe_done};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisResult, Value};
use tokio::runtime::Handle;
use tokio::task::unconstrained;

/// The stream of a connection, and its runtime. Clones share both.
#[derive(Clone)]
pub(crate) struct Transport {
    stream: MultiplexedConnection,
    /// The runtime that drives the connection.
    pub(crate) runtime: Handle,
}

/// A request that was submitted to redis-rs.
pub(super) type Request = MaybeDone<Pin<Box<dyn Future<Output = RedisResult<Value>> + Send>>>;

impl Transport {
    /// Wraps a stream that the current runtime drives.
    pub(super) fn new(stream: MultiplexedConnection) -> Self {
        let runtime = Handle::current();
        Self { stream, runtime }
    }

    /// Sends `cmd`, in one write with `prefix` if there is one, and waits for the reply to `cmd`. Unlike
    /// [`submit`](Self::submit), does nothing until it is polled.
    pub(super) async fn send(&self, prefix: Option<Cmd>, cmd: Cmd) -> RedisResult<Value> {
        let mut stream = self.stream.clone();
        let Some(prefix) = prefix else {
            return stream.send_packed_command(&cmd).await;
        };
        let mut pair = Pipeline::with_capacity(2);
        pair.add_command(prefix).add_command(cmd);
        let replies = stream.send_packed_commands(&pair, 1, 1).await;
        replies.map(|mut replies| replies.pop().unwrap_or(Value::Nil))
    }

    /// Submits a command to redis-rs, which writes it before all that it gets later.
    pub(super) fn submit(&self, command: Cmd) -> Request {
        let mut stream = self.stream.clone();
        let reply = async move { stream.send_packed_command(&command).await };
        let mut request: Request = maybe_done(Box::pin(reply));
        // redis-rs accepts nothing from a task that has used up its budget in tokio.
        let mut poll = unconstrained(&mut request);
        let _ = Pin::new(&mut poll).poll(&mut Context::from_waker(Waker::noop()));
        request
    }

    /// Spawns a task that other callers depend on, although the current caller may block its thread next.
    ///
    /// tokio keeps the task that a worker has spawned last in that worker's LIFO slot, from which no
    /// other worker can steal it. A second, empty task takes its place there.
    pub(super) fn spawn_for_any_worker(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
        self.runtime.spawn(async {});
    }
}

/// Waits for the reply to a request.
pub(super) async fn reply_to(mut request: Request) -> RedisResult<Value> {
    (&mut request).await;
    let reply = Pin::new(&mut request).take_output();
    reply.unwrap_or_else(|| unreachable!("it is taken once"))
}
