//! Timeouts for requests to the manager.
//!
//! A [`ResponseWaiter`] notifies the user if the manager is slow to respond, and eventually times out. It also tracks
//! whether the request was sent, so that an error can state whether the request may still take effect.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::SshOptions;
use titan_launch::deadline::LaunchDeadline;
use titan_platform::sync::lock;
use titan_store::owner::BatchOwner;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::BatchClient;

/// Time without progress after which the user is notified.
const NOTICE_DELAY: Duration = Duration::from_millis(1_500);
/// The same for a detached batch. A login to a distant host takes several seconds.
const REMOTE_NOTICE_DELAY: Duration = Duration::from_secs(6);
/// Time without progress after which the request fails.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Lets a client show notices to the user, and lets the user interrupt the client.
#[derive(Clone)]
pub struct UserHooks {
    pub notify: Arc<dyn Fn(&str) + Send + Sync>,
    /// When this becomes `true`, pending requests fail with an error that states whether they may still take effect.
    pub is_interrupted: watch::Receiver<bool>,
}

pub(super) struct ResponseWaiter<'c> {
    client: &'c BatchClient,
    /// Number of times that the request has been sent. The channel also signals progress: waking its receivers restarts
    /// the timeouts, even if the count is unchanged.
    send_count: watch::Sender<u32>,
    /// The reason why the manager cannot respond, if known.
    stall_reason: Mutex<Option<String>>,
}

impl<'c> ResponseWaiter<'c> {
    pub(super) fn new(client: &'c BatchClient) -> Self {
        Self { client, send_count: watch::Sender::new(0), stall_reason: Mutex::default() }
    }

    /// Runs an exchange with the manager, and cancels it on a timeout or an interruption.
    pub(super) async fn run<T>(&self, exchange: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let result = tokio::select! {
            biased;
            () = self.wait_for_interrupt() => Err(Error::local("interrupted")),
            result = exchange => result,
            error = self.wait_for_timeout() => Err(error),
        };
        result.map_err(|error| self.add_delivery_note(error))
    }

    /// Restarts the timeouts, unless the request has been sent more than once. Without that exception, a request that
    /// is resent endlessly would never time out.
    pub(super) fn record_progress(&self) {
        self.send_count.send_if_modified(|count| *count <= 1);
    }

    /// Records that the request is being sent, and restarts the timeouts if this is the first time. Must be called
    /// before the request can reach the manager.
    pub(super) fn record_send(&self) {
        *lock(&self.stall_reason) = None;
        self.send_count.send_if_modified(|count| {
            *count += 1;
            *count == 1
        });
    }

    pub(super) fn set_stall_reason(&self, reason: String) {
        *lock(&self.stall_reason) = Some(reason);
    }

    pub(super) fn was_sent(&self) -> bool {
        *self.send_count.borrow() > 0
    }

    /// Wraps `stream` so that its traffic counts as progress, which keeps a slow upload from timing out.
    pub(super) fn monitor<S>(&self, stream: S) -> MonitoredStream<'_, S> {
        MonitoredStream { stream, waiter: self }
    }

    async fn wait_for_interrupt(&self) {
        if let Some(mut user_hooks) = self.client.user_hooks.clone()
            && user_hooks.is_interrupted.wait_for(|is_interrupted| *is_interrupted).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    /// Notifies the user after a short time without progress, and returns an error once the timeout expires.
    async fn wait_for_timeout(&self) -> Error {
        let mut progress_signal = self.send_count.subscribe();
        let batch = &self.client.batch;
        let is_detached = matches!(self.client.owner(), BatchOwner::Hosts(_));
        let notice_delay = if is_detached { REMOTE_NOTICE_DELAY } else { NOTICE_DELAY };
        // Unlike a plain timeout, a `LaunchDeadline` does not count ssh prompts or uploads of the executable.
        while LaunchDeadline::after(notice_delay).run(progress_signal.changed()).await.is_ok() {}
        let owner = self.client.owner();
        let timeout = response_timeout(&owner);
        if let Some(user_hooks) = &self.client.user_hooks {
            let batch_id = &batch.id;
            let owner_name = describe_owner(&owner);
            (user_hooks.notify)(&format!(
                "batch {batch_id}: no response from {owner_name} yet; waiting up to {} s",
                timeout.as_secs()
            ));
        }
        let mut remaining_time = timeout - notice_delay;
        while LaunchDeadline::after(remaining_time).run(progress_signal.changed()).await.is_ok() {
            remaining_time = timeout;
        }
        let owner = self.client.owner();
        let reason = lock(&self.stall_reason).take().map(|reason| format!(": {reason}")).unwrap_or_default();
        let hint = match owner.process() {
            Some(_) => "if that process is suspended, continue it with 'fg' or 'kill -CONT'; then try again".to_owned(),
            None => format!("check the hosts with: {}", batch.command("status")),
        };
        Error::local(format!("no response from {} for {} s{reason}", describe_owner(&owner), timeout.as_secs()))
            .with_hint(hint)
    }

    /// Extends `error` to state whether the request may still take effect.
    fn add_delivery_note(&self, error: Error) -> Error {
        if !self.was_sent() {
            return error.map_message(|message| message + "; the request was withdrawn");
        }
        let hint = format!("before you repeat the command, check: {}", self.client.batch.command("logs"));
        error
            .map_message(|message| message + "; the request was already sent, and may or may not take effect")
            .with_hint(hint)
    }
}

impl BatchClient {
    /// Runs a read-only query, and notifies the user if the hosts are slow to respond. The query must have its own
    /// timeout.
    pub(super) async fn with_slow_response_notice<T>(&self, query: impl Future<Output = T>) -> T {
        let mut query = std::pin::pin!(query);
        if let Some(user_hooks) = &self.user_hooks {
            match LaunchDeadline::after(REMOTE_NOTICE_DELAY).run(&mut query).await {
                Ok(response) => return response,
                Err(_) => (user_hooks.notify)(&format!("batch {}: no response from its hosts yet", self.batch.id)),
            }
        }
        query.await
    }
}

/// Returns the response timeout. If the user has raised the ssh `start_timeout` because logins are slow, the response
/// timeout is extended by the same amount.
fn response_timeout(owner: &BatchOwner) -> Duration {
    let BatchOwner::Hosts(detach_record) = owner else { return RESPONSE_TIMEOUT };
    RESPONSE_TIMEOUT + detach_record.ssh.start_timeout.saturating_sub(SshOptions::default().start_timeout)
}

fn describe_owner(owner: &BatchOwner) -> String {
    owner.process().map_or_else(|| "its manager".to_owned(), ToString::to_string)
}

/// A stream that reports its traffic as progress. Created by [`ResponseWaiter::monitor`].
pub(super) struct MonitoredStream<'w, S> {
    stream: S,
    waiter: &'w ResponseWaiter<'w>,
}

impl<S> MonitoredStream<'_, S> {
    fn record_if_ready<T>(&self, poll: Poll<T>) -> Poll<T> {
        if poll.is_ready() {
            self.waiter.record_progress();
        }
        poll
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MonitoredStream<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.record_if_ready(poll)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MonitoredStream<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_if_ready(poll)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use titan_store::BatchStore;
    use titan_store::specification::BatchSpecification;
    use tokio::io::AsyncWriteExt;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Runs an exchange that never receives a response. Returns the error message and the elapsed seconds.
    async fn run_until_timeout(
        user_hooks: Option<UserHooks>,
        exchange: impl AsyncFnOnce(&ResponseWaiter<'_>),
    ) -> (String, u64) {
        let store_dir = tempfile::tempdir().unwrap();
        let batch =
            BatchStore::new(store_dir.path()).create(&BatchSpecification::default(), Default::default()).unwrap();
        let client = BatchClient { user_hooks, ..BatchClient::new(&batch.to_stored()) };
        let started = Instant::now();
        let waiter = ResponseWaiter::new(&client);
        let result = waiter.run::<()>(async {
            exchange(&waiter).await;
            pending().await
        });
        (result.await.unwrap_err().problem, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn unsent_request_notifies_user_then_is_withdrawn() {
        static NOTICE_TIMES: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
        let user_hooks = UserHooks {
            notify: Arc::new(|_| lock(&NOTICE_TIMES).push(Instant::now())),
            is_interrupted: watch::channel(false).1,
        };
        let notice_deadline = Instant::now() + Duration::from_secs(2);
        let (message, elapsed_seconds) =
            run_until_timeout(Some(user_hooks), async |waiter| waiter.set_stall_reason("no quorum".to_owned())).await;
        assert!(message.ends_with("for 20 s: no quorum; the request was withdrawn"), "{message}");
        assert_eq!(elapsed_seconds, 20);
        assert!(matches!(lock(&NOTICE_TIMES)[..], [notified_at] if notified_at < notice_deadline));
    }

    #[tokio::test(start_paused = true)]
    async fn endlessly_resent_request_times_out_with_unknown_outcome() {
        let resend_forever = async |waiter: &ResponseWaiter<'_>| loop {
            waiter.record_send();
            waiter.record_progress();
            sleep(Duration::from_secs(1)).await;
        };
        let (message, elapsed_seconds) = run_until_timeout(None, resend_forever).await;
        assert!(message.ends_with("may or may not take effect"), "{message}");
        assert_eq!(elapsed_seconds, 20);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_upload_times_out_only_after_stalling() {
        let upload = async |waiter: &ResponseWaiter<'_>| {
            for _ in 0..10 {
                sleep(Duration::from_secs(10)).await;
                waiter.monitor(tokio::io::sink()).write_all(b"x").await.unwrap();
            }
        };
        assert_eq!(run_until_timeout(None, upload).await.1, 120);
    }
}
