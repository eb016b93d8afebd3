//! A client's wait for the manager: reports silence, gives up in time, and knows whether the request may have arrived.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::SshOptions;
use titan_launch::prompt::Deadline;
use titan_platform::sync::lock;
use titan_store::owner::Owner;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::Client;

/// Silence after which the user is notified, and after which the client gives up.
const NOTICE_DELAY: Duration = Duration::from_millis(1_500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The user on whose behalf a client waits.
#[derive(Clone)]
pub struct User {
    pub notify: Arc<dyn Fn(&str) + Send + Sync>,
    /// When this becomes true, requests fail with an error that states their outcome.
    pub is_interrupted: watch::Receiver<bool>,
}

pub(super) struct Wait<'c> {
    client: &'c Client,
    /// Number of times that the request was sent. Each notification restarts the timeouts.
    sends: watch::Sender<u32>,
    /// Why the manager cannot respond, if that is known.
    cause: Mutex<Option<String>>,
}

impl<'c> Wait<'c> {
    pub(super) fn new(client: &'c Client) -> Self {
        Self { client, sends: watch::Sender::new(0), cause: Mutex::default() }
    }

    /// Runs an exchange with the manager, and drops it after a timeout or an interruption.
    pub(super) async fn run<T>(&self, exchange: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let result = tokio::select! {
            biased;
            () = self.interrupted() => Err(Error::local("interrupted")),
            result = exchange => result,
            error = self.timed_out() => Err(error),
        };
        result.map_err(|error| self.with_outcome(error))
    }

    /// Restarts the timeouts, unless the request is being repeated, which could go on forever.
    pub(super) fn record_progress(&self) {
        self.sends.send_if_modified(|sends| *sends <= 1);
    }

    /// Must be called before the request can reach the manager.
    pub(super) fn record_send(&self) {
        *lock(&self.cause) = None;
        self.sends.send_if_modified(|sends| {
            *sends += 1;
            *sends == 1
        });
    }

    pub(super) fn record_cause(&self, cause: String) {
        *lock(&self.cause) = Some(cause);
    }

    pub(super) fn was_sent(&self) -> bool {
        *self.sends.borrow() > 0
    }

    /// Makes the traffic on a stream count as progress, so that a slow upload does not time out.
    pub(super) fn monitor<S>(&self, stream: S) -> Monitored<'_, S> {
        Monitored { stream, wait: self }
    }

    async fn interrupted(&self) {
        if let Some(mut user) = self.client.user.clone()
            && user.is_interrupted.wait_for(|is_interrupted| *is_interrupted).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    async fn timed_out(&self) -> Error {
        let mut progress = self.sends.subscribe();
        let batch = &self.client.batch;
        while Deadline::after(NOTICE_DELAY).run(progress.changed()).await.is_ok() {}
        let owner = self.client.owner();
        let limit = response_timeout(&owner);
        if let Some(user) = &self.client.user {
            let id = &batch.id;
            let name = name_of(&owner);
            (user.notify)(&format!("batch {id}: no response from {name} yet; waiting up to {} s", limit.as_secs()));
        }
        let mut remaining = limit - NOTICE_DELAY;
        while Deadline::after(remaining).run(progress.changed()).await.is_ok() {
            remaining = limit;
        }
        let owner = self.client.owner();
        let cause = lock(&self.cause).take().map(|cause| format!(": {cause}")).unwrap_or_default();
        let hint = match owner.process() {
            Some(_) => "if that process is suspended, continue it with 'fg' or 'kill -CONT'; then try again".to_owned(),
            None => format!("check the hosts with: {}", batch.command("status")),
        };
        Error::local(format!("no response from {} for {} s{cause}", name_of(&owner), limit.as_secs())).with_hint(hint)
    }

    fn with_outcome(&self, error: Error) -> Error {
        if !self.was_sent() {
            return Error { problem: format!("{}; the request was withdrawn", error.problem), ..error };
        }
        let problem = format!("{}; the request was already sent, and may or may not take effect", error.problem);
        let hint = format!("before you repeat the command, check: {}", self.client.batch.command("logs"));
        Error { problem, ..error }.with_hint(hint)
    }
}

impl Client {
    /// Runs a query, which changes nothing and has its own timeout, and notifies the user if the hosts are slow to respond.
    pub(super) async fn reporting_silence<T>(&self, query: impl Future<Output = T>) -> T {
        let mut query = std::pin::pin!(query);
        if let Some(user) = &self.user {
            match Deadline::after(NOTICE_DELAY).run(&mut query).await {
                Ok(response) => return response,
                Err(_) => (user.notify)(&format!("batch {}: no response from its hosts yet", self.batch.id)),
            }
        }
        query.await
    }
}

/// A user who has raised `start_timeout` has hosts whose logins take that much longer.
fn response_timeout(owner: &Owner) -> Duration {
    let Owner::Hosts(detached) = owner else { return RESPONSE_TIMEOUT };
    RESPONSE_TIMEOUT + detached.ssh.start_timeout.saturating_sub(SshOptions::default().start_timeout)
}

fn name_of(owner: &Owner) -> String {
    owner.process().map_or_else(|| "its manager".to_owned(), ToString::to_string)
}

/// See [`Wait::monitor`].
pub(super) struct Monitored<'w, S> {
    stream: S,
    wait: &'w Wait<'w>,
}

impl<S> Monitored<'_, S> {
    fn record<T>(&self, polled: Poll<T>) -> Poll<T> {
        if polled.is_ready() {
            self.wait.record_progress();
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Monitored<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.record(polled)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Monitored<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record(polled)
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

    use titan_store::Store;
    use titan_store::specification::Specification;
    use tokio::io::AsyncWriteExt;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Runs an exchange that never gets its response. Returns the error, and the seconds until it occurred.
    async fn failure(user: Option<User>, exchange: impl AsyncFnOnce(&Wait<'_>)) -> (String, u64) {
        let batches = tempfile::tempdir().unwrap();
        let batch = Store::at(batches.path()).create(&Specification::default(), Default::default()).unwrap();
        let client = Client { user, ..Client::new(&batch.stored()) };
        let started = Instant::now();
        let wait = Wait::new(&client);
        let result = wait.run::<()>(async {
            exchange(&wait).await;
            pending().await
        });
        (result.await.unwrap_err().problem, started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_reported_within_two_seconds_and_an_unsent_request_is_withdrawn() {
        static NOTICES: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
        let user =
            User { notify: Arc::new(|_| lock(&NOTICES).push(Instant::now())), is_interrupted: watch::channel(false).1 };
        let deadline = Instant::now() + Duration::from_secs(2);
        let (problem, seconds) = failure(Some(user), async |wait| wait.record_cause("no quorum".to_owned())).await;
        assert!(problem.ends_with("for 20 s: no quorum; the request was withdrawn"), "{problem}");
        assert_eq!(seconds, 20);
        assert!(matches!(lock(&NOTICES)[..], [at] if at < deadline));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_is_repeated_forever_times_out_with_an_unknown_outcome() {
        let repeat = async |wait: &Wait<'_>| loop {
            wait.record_send();
            wait.record_progress();
            sleep(Duration::from_secs(1)).await;
        };
        let (problem, seconds) = failure(None, repeat).await;
        assert!(problem.ends_with("may or may not take effect"), "{problem}");
        assert_eq!(seconds, 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_upload_times_out_only_when_it_stalls() {
        let upload = async |wait: &Wait<'_>| {
            for _ in 0..10 {
                sleep(Duration::from_secs(10)).await;
                wait.monitor(tokio::io::sink()).write_all(b"x").await.unwrap();
            }
        };
        assert_eq!(failure(None, upload).await.1, 120);
    }
}
