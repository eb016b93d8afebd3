//! Cancels a batch permanently, whether it is running, detached or interrupted.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_config::{Diagnostic, Error, ErrorKind};
use titan_control::client::{BatchClient, RequestDelivery};
use titan_control::selection::{FileLists, LogSelection, ResultPart};
use titan_engine::driver::handshake::{read_hello, rendezvous_name, shut_down_agent};
use titan_engine::outcome::BatchOutcome;
use titan_engine::runtime::block_on;
use titan_engine::tally::files::FileSummary;
use titan_engine::tasks::inputs::RequiredInputs;
use titan_fs::temp_files::TempFileRegistry;
use titan_launch::each_host::on_each_host;
use titan_launch::{LaunchContext, LaunchError, launcher_for};
use titan_manager::journal::{JournalEntry, RecoveredState};
use titan_manager::{BatchCompletion, FinishReason};
use titan_proto::id::Epoch;
use titan_spec::batch::output::{LineTag, OutputOrder, OutputSettings, TaskOutputMode, Verbosity};
use titan_spec::batch::{Batch, Job};
use titan_store::detached::DetachRecord;
use titan_store::dir::{BatchDir, OpenedBatch};
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::history::HistoryReader;
use titan_store::request::BatchRequest;
use titan_store::specification::BatchSpecification;
use titan_store::view::BatchView;
use titan_store::{lock, saved_output, view};
use titan_system::now_ms;
use tokio::time::{sleep, timeout};

use crate::error::LifecycleError;
use crate::handle::BatchHandle;
use crate::known_hosts;
use crate::run::{OpenBatch, RunMode};

/// Delay before reporting that the batch has not stopped yet.
const NOTICE_DELAY: Duration = Duration::from_secs(8);
/// Maximum time to wait for the batch to stop. This includes the grace period that the manager gives to running tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

/// A callback that runs an open batch to completion.
pub(crate) type ExecuteFn<'a> = &'a dyn Fn(OpenBatch) -> Result<(), LifecycleError>;

#[derive(Debug)]
pub struct CancelOutcome {
    /// The final state. It is not `Cancelled` if the batch finished before the request arrived.
    pub end_marker: EndMarker,
    /// Whether the hosts still have results to download.
    pub has_remote_results: bool,
}

impl BatchHandle {
    /// Cancels the batch and waits until it has stopped.
    ///
    /// Calls `execute` if the batch is interrupted and a manager has to run to collect the outputs of its services.
    pub fn cancel(&self, execute: ExecuteFn<'_>) -> Result<CancelOutcome, LifecycleError> {
        let batch_dir = &self.stored.path;
        let was_finished = EndMarker::read(batch_dir).is_some();
        if was_finished && !self.is_detached() {
            self.cancel_leftover_allocations();
        }
        // A new batch that is being detached has no agents to stop, and looking for them would upload one to each host.
        // Its first epoch has only journaled the values.
        let is_unstarted = lock::is_held_for_handover(batch_dir)
            && view::recover_state(batch_dir)
                .is_ok_and(|recovered| recovered.epoch <= Epoch(1) && recovered.unconfirmed_hosts().is_empty());
        let send_cancel_request = async |client: BatchClient| {
            Ok((client.request(&BatchRequest::Cancel, &RequiredInputs::default()).await?, client))
        };
        // These steps share one runtime, so that they can share the connections to the hosts.
        let cancel_if_running = async {
            let (delivery, client) = self.run_interruptibly("cancel", send_cancel_request).await?;
            if client.has_cancelled_old_batch() {
                self.shut_down_agents_of_old_batch().await?;
            }
            let end_marker = match delivery {
                RequestDelivery::Committed => self.wait_until_stopped(&client).await?,
                RequestDelivery::NoManager => None,
            };
            let Some(end_marker) = end_marker.or_else(|| EndMarker::read(batch_dir)) else { return Ok(None) };
            // No manager confirms the agents of an old batch, which have been shut down above.
            if end_marker.state == BatchLifecycle::Cancelled && !was_finished && !client.has_cancelled_old_batch() {
                self.warn_about_unconfirmed_hosts();
            }
            self.finish_cancel(&client, end_marker).await.map(Some)
        };
        if let Some(outcome) = block_on(cancel_if_running)? {
            return Ok(outcome);
        }
        let end_marker = if is_unstarted {
            self.record_cancellation(self.open_for_hosts()?)?
        } else {
            self.cancel_interrupted(execute)?
        };
        block_on(self.finish_cancel(&self.client(), end_marker))
    }

    async fn finish_cancel(
        &self,
        client: &BatchClient,
        end_marker: EndMarker,
    ) -> Result<CancelOutcome, LifecycleError> {
        let has_remote_results = self.retain_results_or_remove_from_hosts(client, &end_marker).await?;
        Ok(CancelOutcome { has_remote_results, end_marker })
    }

    /// Names the hosts that the manager could not reach when it stopped the batch.
    fn warn_about_unconfirmed_hosts(&self) {
        let (Ok(specification), Ok(recovered)) = (self.partial_specification(), view::recover_state(&self.stored.path))
        else {
            return;
        };
        // The local journal of a detached batch is outdated, but its last status shows which hosts were silent.
        let status = if self.is_detached() { BatchView::load(&self.stored).ok() } else { None };
        let host_names = match &status {
            Some(status) => status.progress.silent_hosts(),
            None => Vec::from_iter(recovered.unconfirmed_hosts()),
        };
        if !host_names.is_empty() {
            let lease = longest_lease(&specification.batch, &recovered, &host_names);
            self.frontend.warn(&describe_unreachable_hosts(&host_names, lease));
        }
    }

    /// Describes the files that tasks have left on the hosts, which `titan fetch` can download.
    pub fn describe_retained_files(&self) -> Vec<String> {
        let specification = self.partial_specification().ok();
        let summary = specification.and_then(|specification| {
            FileSummary::read(&self.stored.path, &specification.batch, /* is_idle */ false).ok()
        });
        summary.map(|summary| summary.retained_file_messages(&self.stored.command("fetch"))).unwrap_or_default()
    }

    /// Locks and opens the batch for a caller that only needs its hosts.
    fn open_for_hosts(&self) -> Result<OpenedBatch, Error> {
        self.store().open(&self.stored, &|legacy| self.frontend.convert_legacy_hosts(legacy))
    }

    /// Waits for the batch to stop. Returns `None` if the manager was interrupted before it could stop the batch.
    async fn wait_until_stopped(&self, client: &BatchClient) -> Result<Option<EndMarker>, LifecycleError> {
        let wait_for_exit = async {
            timeout(STOP_TIMEOUT, client.wait_for_exit()).await.unwrap_or_else(|_| {
                let message = "the request is recorded, but the batch has not stopped yet";
                Err(Error::local(message).with_hint(format!("check its state: {}", self.stored.command("status"))))
            })
        };
        let delayed_notice = async {
            sleep(NOTICE_DELAY).await;
            let owner = client.owner().process().map_or_else(|| "the hosts".to_owned(), ToString::to_string);
            self.frontend.progress(&format!("waiting for {owner} to cancel the batch"));
            std::future::pending().await
        };
        let result = tokio::select! {
            result = wait_for_exit => result,
            never = delayed_notice => never,
        };
        result.map_err(|source| LifecycleError::Request {
            operation: "cancel",
            batch: self.stored.id.clone(),
            source,
            shutdown_reason: None,
        })
    }

    /// Leaves a cancelled batch on its hosts and returns `true` if it has results to download. Otherwise removes the
    /// batch from its hosts, if it is detached, and returns `false`.
    async fn retain_results_or_remove_from_hosts(
        &self,
        client: &BatchClient,
        end_marker: &EndMarker,
    ) -> Result<bool, Error> {
        let Some(detach_record) = DetachRecord::read(&self.stored.path) else { return Ok(false) };
        // The logs of services count as results.
        let has_services = self.partial_specification()?.batch.jobs.iter().any(|job| job.service.is_some());
        if has_services || end_marker.completion.completed + end_marker.completion.failed > 0 {
            return Ok(true);
        }
        // Opening fails if a download holds the directory lock. That download will remove the batch from its hosts.
        let Ok(opened) =
            self.store().open_for_transfer(&self.stored, &|legacy| self.frontend.convert_legacy_hosts(legacy))
        else {
            return Ok(false);
        };
        let mut local_entry_count = 0;
        view::read_journal(&self.stored.path, |_| local_entry_count += 1)?;
        if let Some(updater) = client.snapshot(LogSelection::new(ResultPart::Output, FileLists::Omitted)).await? {
            import_from_snapshot(
                &updater.snapshot.path,
                opened.specification.batch,
                &opened.directory,
                local_entry_count,
            )?;
        }
        opened.directory.record_exit(end_marker.exit(), end_marker.state)?;
        let messages = [vec![self.describe_outcome(end_marker)], self.describe_retained_files()].concat();
        let text: String = messages.iter().map(|message| format!("titan: {message}\n")).collect();
        saved_output::append_seen_messages(&self.stored.path, &text)?;
        self.remove_from_hosts(client, &detach_record).await;
        Ok(false)
    }

    /// Cancels the unfinished tasks of a batch that has no manager, and stops any agents left on its hosts.
    fn cancel_interrupted(&self, execute: ExecuteFn<'_>) -> Result<EndMarker, LifecycleError> {
        self.collect_service_outputs(execute)?;
        if let Some(end_marker) = EndMarker::read(&self.stored.path) {
            return Ok(end_marker);
        }
        let mut opened = self.open_for_hosts()?;
        let batch = &mut opened.specification.batch;
        let retired_hosts = known_hosts::retired(known_hosts::read(&self.stored.path), batch, &opened.recovered);
        batch.cluster.hosts.extend(retired_hosts);
        self.shut_down_agents_or_warn(&opened);
        self.record_cancellation(opened)
    }

    /// Marks a batch that has no manager as cancelled.
    fn record_cancellation(&self, opened: OpenedBatch) -> Result<EndMarker, LifecycleError> {
        let OpenedBatch { directory, specification, recovered } = opened;
        let counts = recovered.counts();
        let completion = BatchCompletion {
            reason: FinishReason::Cancelled,
            completed: counts.completed,
            failed: counts.failed,
            cancelled: counts.total.saturating_sub(counts.completed + counts.failed),
        };
        let end_marker = EndMarker {
            state: BatchLifecycle::Cancelled,
            completion,
            exit_code: BatchOutcome::Cancelled.exit_code(),
            at_ms: now_ms(),
        };
        let cancel_error = |source| LifecycleError::Cancel { batch: self.stored.id.clone(), source };
        let is_printed = |job: &Job| job.is_command() && !job.is_embedded;
        if recovered
            .unreported_outcomes()
            .any(|outcome| is_printed(&specification.batch.jobs[outcome.task.job.0 as usize]))
        {
            directory.journal().append([JournalEntry::CancelRequested], None);
            directory.keep_unprinted_results().map_err(cancel_error)?;
        }
        directory.record_exit(end_marker.exit(), end_marker.state).map_err(cancel_error)?;
        Ok(end_marker)
    }

    /// Cancels an interrupted batch by running a manager, but only if one of its services has output files.
    ///
    /// A service delivers its outputs only when it is stopped gracefully, which requires a manager.
    fn collect_service_outputs(&self, execute: ExecuteFn<'_>) -> Result<(), LifecycleError> {
        let mut open_batch = OpenBatch::from_existing(self, self.open_for_hosts()?, RunMode::Resumed);
        let OpenBatch { batch, directory, recovered, .. } = &mut open_batch;
        let has_service_outputs = batch.jobs.iter().any(|job| job.service.is_some() && job.has_output_files());
        if !has_service_outputs || recovered.exit.is_some() || recovered.is_cancel_requested || !batch.root.is_dir() {
            return Ok(());
        }
        batch.add_hosts(&recovered.added_hosts);
        // The manager also prints any results that were not printed before. Reset all other output settings.
        let tag = if *batch.output.mode.tag() == LineTag::None { LineTag::None } else { LineTag::Values };
        let mut mode = TaskOutputMode::grouped(OutputOrder::Completion, tag);
        if batch.output.mode.is_muted() || batch.output.json {
            mode.store_instead();
        }
        batch.output = OutputSettings { mode, verbosity: Verbosity::Quiet, ..OutputSettings::default() };
        directory.journal().append([JournalEntry::CancelRequested], None);
        recovered.apply(JournalEntry::CancelRequested, /* is_synced */ true);
        match execute(open_batch) {
            // Abort the cancellation on a local error, so that `titan resume` can still deliver the outputs.
            Err(error) if error.kind() == ErrorKind::Local => return Err(error),
            Err(error) => self.frontend.warn(&Error::from(error).to_string()),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Cancels the Slurm jobs and pods of a finished batch, in case Slurm or Kubernetes was unreachable when the batch
    /// finished.
    fn cancel_leftover_allocations(&self) {
        // Only a pool that acquires its hosts on demand has an idle timeout.
        let is_on_demand = |host: &Host| host.pool().is_some_and(|pool| pool.idle.is_some());
        if self
            .partial_specification()
            .is_ok_and(|specification| specification.batch.cluster.hosts.iter().any(is_on_demand))
            && let Ok(mut opened) = self.open_for_hosts()
        {
            opened.specification.batch.cluster.hosts.retain(is_on_demand);
            self.shut_down_agents_or_warn(&opened);
        }
    }

    /// Shuts down the agents that are still running. Warns about unreachable agents, which exit only when their lease
    /// expires.
    fn shut_down_agents_or_warn(&self, OpenedBatch { directory, specification, recovered }: &OpenedBatch) {
        let result = block_on(self.shut_down_agents(specification, recovered, Some(&directory.temp_files())));
        self.warn_about_running_agents(result, &specification.batch, recovered);
    }

    /// Shuts down the agents of a batch whose daemons are of an earlier release, and have just been killed.
    async fn shut_down_agents_of_old_batch(&self) -> Result<(), Error> {
        let mut specification = self.partial_specification()?;
        let recovered = view::recover_state(&self.stored.path)?;
        let hosts = &mut specification.batch.cluster.hosts;
        // The local journal may not have the hosts that were added since the handover.
        for host in DetachRecord::read(&self.stored.path).iter().flat_map(DetachRecord::hosts) {
            if hosts.iter().all(|known| known.name != host.name) {
                hosts.push(host.clone());
            }
        }
        let result = self.shut_down_agents(&specification, &recovered, None).await;
        self.warn_about_running_agents(result, &specification.batch, &recovered);
        Ok(())
    }

    /// Shuts down the agent on each host, and returns the hosts that could not be reached.
    async fn shut_down_agents<'a>(
        &self,
        specification: &'a BatchSpecification,
        recovered: &RecoveredState,
        temp_files: Option<&TempFileRegistry>,
    ) -> Result<Vec<&'a Host>, Error> {
        let (cluster, secret) = (&specification.batch.cluster, specification.secret);
        let context = LaunchContext::new(cluster, self.stored.id.as_str(), temp_files)?.for_batch(
            &self.stored.id,
            secret,
            &self.stored.path,
        );
        // Agents obey the manager with the highest epoch, so use a higher one than the batch's last manager.
        let epoch = Epoch(recovered.epoch.0 + 1);
        let shut_down_on_host = move |host: Host, context: Arc<LaunchContext>| async move {
            // The working directory may have been deleted, and is not needed to reach the agent.
            let launcher = launcher_for(&host.without_workdir(), &context.ssh);
            if let Some(allocator) = launcher.allocator() {
                let is_cancelled = allocator.kill(&context).await;
                return if is_cancelled {
                    Ok(())
                } else {
                    Err(LaunchError::unreachable("cannot cancel the allocation"))
                };
            }
            let mut link = launcher.launch(&context, &rendezvous_name(secret, &host.name)).await?;
            let (agent, _) = read_hello(&mut link).await?;
            shut_down_agent(link, agent, epoch).await;
            Ok(())
        };
        let results = on_each_host(cluster, &Arc::new(context), shut_down_on_host).await;
        Ok(cluster.hosts.iter().zip(results).filter(|(_, (_, result))| result.is_err()).map(|(host, _)| host).collect())
    }

    fn warn_about_running_agents(&self, result: Result<Vec<&Host>, Error>, batch: &Batch, recovered: &RecoveredState) {
        let unreachable_hosts = match result {
            Ok(unreachable_hosts) if unreachable_hosts.is_empty() => return,
            Ok(unreachable_hosts) => unreachable_hosts,
            Err(error) => return self.frontend.warn(&error.to_string()),
        };
        let display_name = |host: &&Host| host.pool().map_or_else(|| host.name.clone(), |pool| pool.name);
        let mut names: Vec<String> = unreachable_hosts.iter().map(display_name).collect();
        names.dedup();
        let retry_hint = if unreachable_hosts.iter().any(|host| host.pool().is_some()) {
            format!("\n  to cancel its jobs or pods sooner, run again: {}", self.stored.command("cancel"))
        } else {
            String::new()
        };
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let lease = longest_lease(batch, recovered, &names);
        self.frontend.warn(&(describe_unreachable_hosts(&names, lease) + &retry_hint));
    }
}

/// Returns how long an agent on one of these hosts may run without a manager.
fn longest_lease(batch: &Batch, recovered: &RecoveredState, host_names: &[&str]) -> Duration {
    let configured_lease = batch.settings.apply_to(&batch.cluster.scheduler).lease;
    host_names.iter().map(|name| recovered.granted_lease(name)).fold(configured_lease, Duration::max)
}

/// Warns that tasks may run for `remaining_time` on hosts that did not receive the request to stop them.
pub fn describe_unreachable_hosts(host_names: &[&str], remaining_time: Duration) -> String {
    format!(
        "cannot reach {}; any tasks still running there will stop when the lease expires, in at most {}",
        printable(&host_names.join(", ")),
        titan_config::units::human_duration(Duration::from_secs(remaining_time.as_secs().max(1)))
    )
}

/// Copies the output of a snapshot's attempts to the batch's local directory, and the journal entries that follow its
/// `local_entry_count` own ones.
///
/// Commands such as `titan tasks`, `titan logs` and `titan fetch` need them after the batch has left its hosts.
fn import_from_snapshot(
    snapshot_dir: &Path,
    batch: Batch,
    directory: &BatchDir,
    local_entry_count: usize,
) -> Result<(), Error> {
    let history = HistoryReader::read_stopped(snapshot_dir, Some(batch))?;
    let spool = directory.spool();
    for attempt in history.started_attempts() {
        if let Some((id, output)) = attempt.id.zip(history.open_output(attempt, &[snapshot_dir])) {
            spool.retain_discarded(id, output);
        }
    }
    let mut entry_count = 0;
    view::read_journal(snapshot_dir, |entry| {
        entry_count += 1;
        // The caller journals the exit, once the import is complete.
        if entry_count > local_entry_count && !matches!(entry, JournalEntry::ManagerExited { .. }) {
            directory.journal().append([entry], None);
        }
    })
}
