//! Keeps a token fresh and pushes it to every client of one configuration.
//!
//! librdkafka's refresh callback runs only while a client is polled, which admin and metadata clients never are. The
//! provider has a thread of its own, because a caller may block its only runtime thread while a client waits for a
//! token.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use futures_util::future::{BoxFuture, FutureExt as _};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::OAuthToken;
use handstamp_core::error::{BoxError, report};
use handstamp_core::sync::lock;

const PROVIDER_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

type Provider = dyn Fn() -> BoxFuture<'static, Result<OAuthToken, BoxError>> + Send + Sync;
/// A token, or the reason why there is no valid one.
type Update = Result<OAuthToken, String>;
type Subscriber = Box<dyn Fn(&Update) + Send>;

/// A token provider and its subscribers. Refreshing starts with the first subscriber and ends when this is dropped.
pub(crate) struct TokenSource(Arc<Mutex<State>>);

struct State {
    provider: Arc<Provider>,
    /// Dropping this ends the refresh thread.
    stop: Option<oneshot::Sender<()>>,
    current: Option<Update>,
    subscribers: BTreeMap<u64, Subscriber>,
}

/// Drops its subscriber when dropped.
pub struct Subscription {
    source: Arc<TokenSource>,
    id: u64,
}

impl TokenSource {
    pub fn new<F>(provider: impl Fn() -> F + Send + Sync + 'static) -> Arc<Self>
    where
        F: Future<Output = Result<OAuthToken, BoxError>> + Send + 'static,
    {
        let provider = Arc::new(move || provider().boxed());
        let state = State { provider, stop: None, current: None, subscribers: BTreeMap::new() };
        Arc::new(Self(Arc::new(Mutex::new(state))))
    }

    /// Calls `subscriber` with the current update and every later one.
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        subscriber: impl Fn(&Update) + Send + 'static,
    ) -> io::Result<Subscription> {
        let mut state = lock(&self.0);
        if state.stop.is_none() {
            state.stop = Some(spawn(Arc::clone(&self.0))?);
        }
        if let Some(current) = &state.current {
            subscriber(current);
        }
        let id = state.subscribers.last_key_value().map_or(0, |(id, _)| id + 1);
        state.subscribers.insert(id, Box::new(subscriber));
        Ok(Subscription { source: Arc::clone(self), id })
    }

    /// Returns whether the provider's first call has not finished.
    pub(crate) fn is_pending(&self) -> bool {
        lock(&self.0).current.is_none()
    }
}

impl Drop for TokenSource {
    fn drop(&mut self) {
        lock(&self.0).stop = None;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // Dropped after the lock is released: it may own a client, and closing one blocks.
        let _subscriber = lock(&self.source.0).subscribers.remove(&self.id);
    }
}

impl State {
    fn publish(&mut self, update: Update) {
        self.subscribers.values().for_each(|subscriber| subscriber(&update));
        self.current = Some(update);
    }
}

fn spawn(state: Arc<Mutex<State>>) -> io::Result<oneshot::Sender<()>> {
    let (stop, stopped) = oneshot::channel();
    thread::Builder::new().name("handstamp-oauth".to_owned()).spawn(move || {
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = refresh(&state) => {}
                }
            }),
            Err(error) => {
                let mut state = lock(&state);
                state.publish(Err(format!("cannot start the token provider's runtime: {error}")));
                // The next subscriber retries.
                state.stop = None;
            }
        }
    })?;
    Ok(stop)
}

async fn refresh(state: &Mutex<State>) {
    let provider = Arc::clone(&lock(state).provider);
    let mut retry_delay = MIN_DELAY;
    loop {
        let delay = match fetch(&*provider).await {
            Ok(token) => {
                // A connection reauthenticates at 90% of its session, and must find a newer token by then.
                let delay = token.remaining() / 2;
                lock(state).publish(Ok(token));
                retry_delay = MIN_DELAY;
                delay.max(MIN_DELAY)
            }
            Err(error) => {
                tracing::warn!("failed to refresh the Kafka OAuth token, retrying: {error}");
                let mut state = lock(state);
                if !matches!(&state.current, Some(Ok(token)) if !token.remaining().is_zero()) {
                    state.publish(Err(error));
                }
                retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
                retry_delay
            }
        };
        sleep(delay).await;
    }
}

async fn fetch(provider: &Provider) -> Update {
    let token = timeout(PROVIDER_TIMEOUT, AssertUnwindSafe(async { provider().await }).catch_unwind())
        .await
        .map_err(|_| format!("the token provider did not finish within {} s", PROVIDER_TIMEOUT.as_secs()))?
        .map_err(|_| "the token provider panicked")?
        .map_err(|error| format!("the token provider failed: {}", report(&*error)))?;
    token.check()?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc::{self, RecvTimeoutError};
    use std::time::SystemTime;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn token(value: &str) -> OAuthToken {
        OAuthToken::new(value, SystemTime::now() + Duration::from_hours(1))
    }

    #[test]
    fn refreshing_survives_a_panic_and_an_invalid_token() {
        let calls = AtomicU32::new(0);
        let source = TokenSource::new(move || match calls.fetch_add(1, Ordering::Relaxed) {
            0 => panic!("a bug in the provider"),
            1 => std::future::ready(Ok(token("canary\n"))),
            _ => std::future::ready(Ok(token("canary"))),
        });
        let (sender, updates) = mpsc::channel();
        let _subscription =
            source.subscribe(move |update| sender.send(format!("{update:?}")).unwrap()).unwrap();
        for expected in ["panicked", "whitespace", "Ok("] {
            let update = updates.recv_timeout(TIMEOUT).unwrap();
            assert!(update.contains(expected) && !update.contains("canary"), "{update}");
        }
    }

    #[test]
    fn clients_share_one_provider_call_and_the_thread_ends_with_them() {
        let (sender, calls) = mpsc::channel();
        let source = TokenSource::new(move || {
            sender.send(()).unwrap();
            async { Ok(token("a")) }
        });
        for _ in 0..2 {
            let (sender, updates) = mpsc::channel();
            let _subscription = source.subscribe(move |update| sender.send(update.is_ok()).unwrap()).unwrap();
            assert_eq!(updates.recv_timeout(TIMEOUT), Ok(true));
        }
        drop(source);
        assert_eq!(calls.recv_timeout(TIMEOUT), Ok(()));
        assert_eq!(calls.recv_timeout(TIMEOUT), Err(RecvTimeoutError::Disconnected));
    }
}
