use futures_util::stream::{self, Stream, TryStreamExt};
use redlease::LockGuard;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Holds the lock until the stream ends or is dropped. If the lock is lost, the stream ends with an error.
fn with_guard<T, E: Into<Error>>(
    items: impl Stream<Item = Result<T, E>>,
    guard: LockGuard,
) -> impl Stream<Item = Result<T, Error>> {
    // Keep the tuple whole. Separate bindings would drop the guard before the stream.
    stream::try_unfold((Box::pin(items), guard), async |mut state| {
        let item = state.1.run_until_lost(state.0.try_next()).await?.map_err(Into::into)?;
        Ok(item.map(|item| (item, state)))
    })
}
