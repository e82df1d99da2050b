//! Sends a request to several servers at once, and collects the replies.

use futures_util::future::{BoxFuture, select_all};

/// Requests in flight, each with the number of its server. Dropping this cancels them. They are polled by
/// the task that calls [`next`](Self::next), so a fan-out can be moved into another task. Unlike
/// `FuturesUnordered`, it can say which servers have not replied.
pub(in crate::backend) struct FanOut<T> {
    requests: Vec<(usize, BoxFuture<'static, T>)>,
}

impl<T> FanOut<T> {
    pub(in crate::backend) fn new() -> Self {
        Self {
            requests: Vec::new(),
        }
    }

    /// Adds a request to a server. It is sent when the fan-out is next polled.
    pub(in crate::backend) fn push(
        &mut self,
        server: usize,
        request: impl Future<Output = T> + Send + 'static,
    ) {
        self.requests.push((server, Box::pin(request)));
    }

    /// How many replies are outstanding.
    pub(in crate::backend) fn outstanding(&self) -> usize {
        self.requests.len()
    }

    /// The servers whose replies are outstanding.
    pub(in crate::backend) fn servers(&self) -> impl Iterator<Item = usize> {
        self.requests.iter().map(|(server, _)| *server)
    }

    /// Waits for the next reply. Returns it with the number of its server, or `None` if all have
    /// arrived.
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
