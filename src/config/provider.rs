//! `Provider`, which wraps a user callback that returns the current credentials or client
//! certificate.

use std::convert::Infallible;
use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::error::Cause;
use crate::util::thread::run_on_thread;

/// The maximum number of concurrent calls. This keeps a provider that blocks forever from piling up
/// threads.
const MAX_CONCURRENT_CALLS: usize = 16;

type ProviderFuture<T> = Pin<Box<dyn Future<Output = Result<T, Cause>> + Send>>;

/// A user callback that returns the current `T`.
#[derive(Clone)]
pub(crate) struct Provider<T> {
    provider: Arc<dyn Fn() -> ProviderFuture<T> + Send + Sync>,
    /// Limits the number of threads that calls can occupy. Each call holds a permit while it runs.
    permits: Arc<Semaphore>,
}

impl<T: Send + 'static> Provider<T> {
    pub(crate) fn new<F, R, E>(provider: F) -> Self
    where
        F: Fn() -> R + Send + Sync + 'static,
        R: Future<Output = Result<T, E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let provider = Arc::new(move || -> ProviderFuture<T> {
            let future = provider();
            Box::pin(async move { future.await.map_err(|error| Cause::boxed(error.into())) })
        });
        Self {
            provider,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS)),
        }
    }

    /// Calls the provider and returns the current value. A panic in the provider is returned as an
    /// error.
    ///
    /// The provider is polled on a separate thread because it may block. Blocking the watchdog
    /// thread would stop renewals and delay the cancellation of `lost` tokens (P4).
    pub(crate) async fn get(&self) -> Result<T, Cause> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(Cause::new)?;
        let provider = Arc::clone(&self.provider);
        let runtime = Handle::current();
        let (_cancel_on_drop, cancelled) = oneshot::channel::<Infallible>();
        let outcome = run_on_thread("fetch the credentials or the certificate", move || {
            let _permit = permit;
            runtime.block_on(async move {
                tokio::select! {
                    biased;
                    _ = cancelled => None,
                    outcome = async { provider().await } => Some(outcome),
                }
            })
        });
        let outcome = outcome.await.map_err(Cause::new)?;
        outcome.expect("the call is cancelled only when this future is dropped")
    }
}

impl<T> fmt::Debug for Provider<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Provider").finish_non_exhaustive()
    }
}

// Panics in the callback are caught, and it has no access to our state.
impl<T> UnwindSafe for Provider<T> {}
impl<T> RefUnwindSafe for Provider<T> {}
