//! Sends a request to several servers concurrently, and collects the replies.

use std::future::ready;

use futures_util::future::{BoxFuture, select_all};
use futures_util::stream::{FuturesUnordered, StreamExt};

/// Returns `true` as soon as half of the answers are `true`.
pub(in crate::backend) async fn half_agree(
    answers: FuturesUnordered<impl Future<Output = bool>>,
) -> bool {
    let half = answers.len().div_ceil(2);
    answers.filter(|yes| ready(*yes)).take(half).count().await == half
}

/// A set of in-flight requests, each tagged with the index of its server. Dropping it cancels them.
///
/// The requests are polled by whichever task calls [`next`](Self::next), so the set can be moved to
/// another task. Unlike `FuturesUnordered`, it can report which servers have not replied yet.
pub(in crate::backend) struct FanOut<T> {
    requests: Vec<(usize, BoxFuture<'static, T>)>,
}

impl<T> FanOut<T> {
    pub(in crate::backend) fn new() -> Self {
        Self {
            requests: Vec::new(),
        }
    }

    /// Adds a request for a server. It is not sent until the fan-out is next polled.
    pub(in crate::backend) fn push(
        &mut self,
        server: usize,
        request: impl Future<Output = T> + Send + 'static,
    ) {
        self.requests.push((server, Box::pin(request)));
    }

    /// Returns the number of outstanding replies.
    pub(in crate::backend) fn outstanding(&self) -> usize {
        self.requests.len()
    }

    /// Returns the servers that have not replied yet.
    pub(in crate::backend) fn servers(&self) -> impl Iterator<Item = usize> {
        self.requests.iter().map(|(server, _)| *server)
    }

    /// Waits for the next reply, and returns it with the index of its server. Returns `None` once
    /// all replies have arrived.
    pub(in crate::backend) async fn next(&mut self) -> Option<(usize, T)> {
        if self.requests.is_empty() {
            return None;
        }
        let requests = self.requests.iter_mut().map(|(_, request)| request);
        let (reply, index, _) = select_all(requests).await;
        let (server, _) = self.requests.swap_remove(index);
        Some((server, reply))
    }
}

impl<T: Send + 'static> FanOut<T> {
    /// Waits for the outstanding replies in the background.
    pub(in crate::backend) fn finish_in_background(mut self) {
        if self.outstanding() > 0 {
            tokio::spawn(async move { while self.next().await.is_some() {} });
        }
    }
}
