//! The running manager's part in `titan detach`: it completes the log, drains the hosts that are left out, and pauses.
//!
//! Nothing here is irreversible. The client commits a handover by writing the [`Detached`] record. If it releases the
//! handover lock without having done so, for whatever reason, the batch continues.

use std::time::Duration;

use titan_collections::SortedSet;
use titan_manager::{Event, HostId};
use titan_store::detached::Detached;
use titan_store::lock;
use titan_store::request::{Call, Refusal, Request, Response};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::{Driver, REFRESH_INTERVAL};

/// Time without a new value after which the input counts as still open.
const VALUES_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to read from a pipe, which may never end.
const PIPE_TIMEOUT: Duration = Duration::from_secs(60);

type Reply = oneshot::Sender<Response>;

#[derive(Default)]
pub(super) enum Handover {
    #[default]
    None,
    ReadingValues {
        reply: Reply,
        started: Instant,
        /// The number of tasks, and when it last grew.
        last_growth: (u64, Instant),
    },
    Draining {
        reply: Reply,
        adopted: SortedSet<HostId>,
    },
}

impl Driver<'_> {
    pub(super) fn read_all_values(&mut self, reply: Reply) {
        self.abandon_handover();
        self.sources.iter().for_each(|source| source.set_unbounded(true));
        let now = Instant::now();
        self.handover = Handover::ReadingValues { reply, started: now, last_growth: (0, now) };
    }

    pub(super) fn drain(&mut self, adopted_hosts: &[String], reply: Reply) {
        self.abandon_handover();
        let hosts = (0..).map(HostId).zip(self.recorder.host_names.iter());
        let adopted: SortedSet<HostId> =
            hosts.clone().filter(|(_, name)| adopted_hosts.contains(name)).map(|(id, _)| id).collect();
        let drained: SortedSet<HostId> = hosts.map(|(id, _)| id).filter(|id| !adopted.contains(id)).collect();
        if let Some(service) = self.recorder.manager.stateful_service_on(&drained) {
            let problem =
                format!("service '{service}' is stateful and runs on a host that a detached batch cannot use");
            return drop(reply.send(Err(Refusal::new(problem))));
        }
        tracing::info!(?drained, "draining hosts for a handover");
        self.handle(Event::Drain { hosts: drained });
        self.handover = Handover::Draining { reply, adopted };
    }

    /// Moves a handover along. Once it is committed, returns the hosts whose agents the next manager adopts.
    pub(super) async fn advance_handover(&mut self) -> Option<SortedSet<HostId>> {
        if matches!(self.handover, Handover::None) {
            return None;
        }
        let refusal = self.handover_obstacle();
        let manager = &self.recorder.manager;
        let is_ready = match self.handover {
            Handover::Draining { .. } => manager.draining_attempts() == 0 && self.uncommitted.is_empty(),
            _ => true,
        };
        if refusal.is_none() && (!is_ready || manager.counts().is_growing) {
            return None;
        }
        match (std::mem::take(&mut self.handover), refusal) {
            (Handover::ReadingValues { reply, .. } | Handover::Draining { reply, .. }, Some(refusal)) => {
                let _ = reply.send(Err(refusal));
            }
            (Handover::ReadingValues { reply, .. }, None) => {
                self.recorder.flush();
                let _ = reply.send(Ok(()));
            }
            (Handover::Draining { reply, adopted }, None) => {
                return self.pause(reply).await.then_some(adopted);
            }
            (Handover::None, _) => {}
        }
        self.abandon_handover();
        None
    }

    fn handover_obstacle(&mut self) -> Option<Refusal> {
        if lock::handover(self.directory.path()).is_none() {
            return Some(Refusal::new("no process is detaching the batch"));
        }
        if self.stop_requested_at.is_some() {
            return Some(Refusal::new("the batch is stopping"));
        }
        if let Some(reason) = &self.recorder.ended.feed_error {
            return Some(Refusal::new(format!("not all values can be read: {reason}")));
        }
        let Handover::ReadingValues { started, last_growth, .. } = &mut self.handover else { return None };
        let counts = self.recorder.manager.counts();
        if counts.total > last_growth.0 {
            *last_growth = (counts.total, Instant::now());
        }
        let is_endless = self.directory.intake().is_some() && started.elapsed() > PIPE_TIMEOUT;
        (counts.is_growing && (is_endless || last_growth.1.elapsed() > VALUES_IDLE_TIMEOUT)).then(|| {
            Refusal::new("it is still waiting for more input values").with_hint("detach it once its input has ended")
        })
    }

    fn abandon_handover(&mut self) {
        if let Handover::ReadingValues { reply, .. } | Handover::Draining { reply, .. } =
            std::mem::take(&mut self.handover)
        {
            let _ = reply.send(Err(Refusal::new("another handover has started")));
        }
        self.sources.iter().for_each(|source| source.set_unbounded(false));
        self.handle(Event::Drain { hosts: SortedSet::new() });
    }

    /// Stops deciding and acknowledging, so that the directory holds all state that the next manager needs. Returns true if
    /// the handover was then committed. Signals and requests wait meanwhile.
    async fn pause(&mut self, reply: Reply) -> bool {
        self.pause.send_replace(true);
        while self.recorder.flush() && !self.recorder.is_idle() && !self.is_over() {
            let progress = self.recorder.progress().await;
            self.on_progress(progress);
        }
        let mut deferred = Vec::new();
        if self.recorder.flush() && !self.is_over() && reply.send(Ok(())).is_ok() {
            tracing::info!("paused for a handover");
            if self.wait_for_client(&mut deferred).await {
                return true;
            }
        }
        tracing::info!("the handover was abandoned");
        self.pause.send_replace(false);
        self.abandon_handover();
        deferred.into_iter().for_each(|call| self.on_request(call));
        false
    }

    /// Waits until the client has committed the handover or is gone, and returns which. An error means neither: two
    /// managers must never run at once. Requests that arrive meanwhile are added to `deferred`.
    async fn wait_for_client(&mut self, deferred: &mut Vec<Call>) -> bool {
        // The next client may have taken the lock before its release was seen. Then only its requests give it away.
        let is_of_next_client = |call: &Call| matches!(call.request, Request::ReadAllValues | Request::Pause { .. });
        loop {
            let is_gone = lock::is_handover_released(self.directory.path()) || deferred.iter().any(is_of_next_client);
            match Detached::exists(self.directory.path()) {
                Ok(is_committed) if is_committed || is_gone => return is_committed,
                _ => sleep(REFRESH_INTERVAL / 4).await,
            }
            deferred.extend(self.inputs.requests.try_recv());
        }
    }
}
