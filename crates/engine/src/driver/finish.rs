//! Ends a run after the event loop has exited: finishes the sinks, and releases the agents or leaves them to the next
//! manager.

use std::collections::BTreeSet;
use std::time::Duration;

use titan_manager::{HostId, ManagerEffect, ManagerRecord};
use titan_store::shutdown::ShutdownReceiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::{BatchDisposition, BatchDriver, RunReport, SupervisorHandle, disconnect, propagate_panic};

impl BatchDriver<'_> {
    /// Cancels any unfinished tasks, finishes the sinks and shuts down the agents. If `is_aborted` is set, does not
    /// wait for the sinks to write the remaining results.
    pub(super) async fn finish(
        mut self,
        join_set: JoinSet<()>,
        mut is_aborted: bool,
        shutdown: &mut ShutdownReceiver,
    ) -> RunReport {
        self.acknowledge_committed();
        self.uncommitted_requests.clear();
        self.core.sinks.lift_backlog_limits();
        let mut unconfirmed_hosts = self.core.manager.unconfirmed_hosts();
        self.core.report.max_host_memory_bytes = self.core.manager.max_host_memory_bytes();
        for effect in self.core.abandon() {
            self.apply_effect(effect);
        }
        if self.core.report.disposition == BatchDisposition::Cancelled {
            // No manager will adopt these attempts. Without a record, they would count as possibly still running.
            for attempt in self.core.manager.downloading_attempts() {
                self.apply_effect(ManagerEffect::Record(ManagerRecord::AttemptDropped { attempt }));
            }
        }
        self.stop_persistent_workers();
        self.flush_outboxes();
        if self.stop_requested_at.is_none() && self.core.report.write_error.is_none() {
            self.wait_for_persistent_workers(shutdown).await;
        }
        // Release the hosts now, because the sinks may take much longer to finish.
        self.stop_tx.send_replace(true);
        let deadline = disconnect::deadline(Instant::now(), self.stop_requested_at);
        self.core.report.has_open_jobs = self.core.manager.counts().is_growing;
        self.core.report.unmet_requirements = self.core.manager.unmet_requirements().map(str::to_owned);
        if !is_aborted {
            // After a signal, limit the wait, so that a stalled reader of stdout cannot block the exit.
            let sink_timeout =
                if self.core.report.shutdown_reason.is_some() { self.settings.stop_timeout } else { Duration::MAX };
            is_aborted = tokio::select! {
                result = timeout(sink_timeout, self.core.finish_sinks(shutdown)) => result.unwrap_or(false),
                never = disconnect::drain_events(&mut self.inputs.host_events, &mut unconfirmed_hosts) => match never {},
            };
        }
        self.core.report.unconfirmed_hosts = unconfirmed_hosts;
        self.core.stop_sinks().await;
        // Retain the unprinted results of a cancelled batch, so that a resume can still print them.
        if self.core.report.disposition == BatchDisposition::Cancelled
            && self.core.report.sink_reports.is_none()
            && self.core.sinks.has_printer()
        {
            self.directory.keep_unprinted_results().unwrap_or_else(|error| self.core.stop_with_write_error(error));
        } else {
            self.directory.mark_results_printed();
        }
        self.wait_for_disconnect(join_set, deadline, is_aborted, shutdown).await;
        self.core.into_report()
    }

    /// Drops the connections to the hosts that the next manager adopts. No goodbye message is sent, so their agents
    /// keep running. Shuts down all other agents.
    pub(super) async fn finish_handover(
        mut self,
        mut join_set: JoinSet<()>,
        mut supervisors: Vec<SupervisorHandle>,
        adopted_hosts: &BTreeSet<HostId>,
        shutdown: &mut ShutdownReceiver,
    ) -> RunReport {
        supervisors.retain(|supervisor| adopted_hosts.contains(&supervisor.host));
        // Keep the supervisors' shared context alive until the Slurm and Kubernetes allocations are handed over.
        // Dropping it runs a cleanup guard, which would cancel them.
        let context = supervisors.first().and_then(|supervisor| supervisor.context.upgrade());
        for supervisor in &supervisors {
            supervisor.abort_handle.abort();
        }
        while supervisors.iter().any(|supervisor| !supervisor.abort_handle.is_finished()) {
            if let Some(result) = join_set.join_next().await {
                propagate_panic(result);
            }
        }
        for allocator in supervisors.iter().filter_map(|supervisor| supervisor.launcher.allocator()) {
            allocator.hand_over();
        }
        drop(context);
        self.stop_tx.send_replace(true);
        self.pause_tx.send_replace(false);
        self.wait_for_disconnect(
            join_set,
            disconnect::deadline(Instant::now(), None),
            /* is_aborted */ false,
            shutdown,
        )
        .await;
        self.core.detach().await
    }
}
