//! Finds a stored batch and queries it, regardless of which process is running it.

use std::fmt::Write;
use std::path::Path;
use std::sync::Arc;

use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::text::{pluralize, printable};
use titan_control::client::{BatchClient, DetachedBatchSnapshot, UserHooks};
use titan_control::selection::{FileLists, LogSelection, ResultPart};
use titan_engine::runtime::block_on;
use titan_engine::tally::files::FileSummary;
use titan_fs::parent_dir;
use titan_spec::batch::Batch;
use titan_store::detached::DetachRecord;
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::history::HistoryReader;
use titan_store::shutdown::ShutdownReason;
use titan_store::specification::BatchSpecification;
use titan_store::view::BatchView;
use titan_store::{BatchStore, StoredBatch};
use tokio::sync::watch;

use crate::error::{LifecycleError, LifecycleStep};
use crate::frontend::Frontend;
use crate::retry;

/// A handle to a stored batch. It does not hold the batch's lock.
///
/// Its methods block, so they must not be called inside a Tokio runtime.
#[derive(Clone)]
pub struct BatchHandle {
    pub stored: StoredBatch,
    pub(crate) frontend: Arc<dyn Frontend>,
}

/// The current state of a batch, in a local directory.
pub struct LocalBatchState {
    /// The stored batch. If `snapshot` is set, the batch's path is the snapshot's directory.
    pub batch: StoredBatch,
    /// A temporary local copy of a detached batch's state.
    pub snapshot: Option<DetachedBatchSnapshot>,
}

impl BatchHandle {
    pub fn new(stored: StoredBatch, frontend: Arc<dyn Frontend>) -> Self {
        Self { stored, frontend }
    }

    /// Finds a batch by its ID, an ID prefix or its name. Returns the most recent batch if `name` is `None`.
    ///
    /// `store_dir` overrides the default directory that contains all batches.
    pub fn find(
        store_dir: Option<&Path>,
        name: Option<&str>,
        frontend: Arc<dyn Frontend>,
    ) -> Result<Self, LifecycleError> {
        let store = BatchStore::locate_existing(store_dir)?;
        let stored = match name {
            Some(name) => store.resolve(name)?,
            None => store.list().into_iter().next().ok_or(LifecycleError::NoBatches)?,
        };
        Ok(Self::new(stored, frontend))
    }

    pub(crate) fn store(&self) -> BatchStore {
        BatchStore::new(parent_dir(&self.stored.path))
    }

    /// Returns `true` if the batch is managed by its hosts.
    pub fn is_detached(&self) -> bool {
        DetachRecord::read(&self.stored.path).is_some()
    }

    pub fn specification(&self) -> Result<BatchSpecification, Error> {
        self.stored.specification(&|legacy| self.frontend.convert_legacy(legacy))
    }

    /// Like [`Self::specification`], but for a batch that Titan 0.1.0 stored, only the hosts are filled in.
    pub fn partial_specification(&self) -> Result<BatchSpecification, Error> {
        self.stored.specification(&|legacy| self.frontend.convert_legacy_hosts(legacy))
    }

    /// Returns a client that notifies the front end when the batch does not respond.
    pub fn client(&self) -> BatchClient {
        self.interruptible_client().0
    }

    /// Like [`Self::client`], but also returns a sender. Sending `true` withdraws the client's pending requests.
    pub(crate) fn interruptible_client(&self) -> (BatchClient, watch::Sender<bool>) {
        let (interrupt_sender, is_interrupted) = watch::channel(false);
        let frontend = Arc::clone(&self.frontend);
        let user_hooks = UserHooks { notify: Arc::new(move |notice| frontend.progress(notice)), is_interrupted };
        (BatchClient::new(&self.stored).with_user_hooks(user_hooks), interrupt_sender)
    }

    /// Returns warnings about the tasks' files, such as conflicting outputs and files that were left on the hosts.
    ///
    /// Files that were not deleted are reported only if `is_idle` is true, because a batch deletes them at its end.
    pub fn file_warnings(&self, is_idle: bool) -> Result<Vec<String>, Error> {
        let batch = self.specification()?.batch;
        let summary = FileSummary::read(&self.stored.path, &batch, is_idle)?;
        let history = HistoryReader::read_stopped(&self.stored.path, Some(batch.clone()))?;
        let conflict_messages = summary.conflict_messages(&batch.kind, &history.naming);
        Ok([conflict_messages, summary.errors().to_vec(), summary.warnings(&self.stored.command("fetch"))].concat())
    }

    /// Fails if the results so far differ from those of a local run, although their tasks have completed.
    pub fn check_results(&self) -> Result<(), Error> {
        let batch = self.specification()?.batch;
        let summary = FileSummary::read(&self.stored.path, &batch, /* has_batch_stopped */ false)?;
        if summary.errors().is_empty() { Ok(()) } else { Err(Error::local(summary.errors().join("\n"))) }
    }

    pub fn status(&self) -> Result<BatchView, Error> {
        let view = block_on(self.client().status())?;
        if let Some(damage) = &view.damage {
            self.frontend.warn(damage);
        }
        Ok(view)
    }

    /// Returns the hosts with which the batch was resumed, if they differ from those with which it started.
    pub fn known_hosts(&self) -> Vec<Host> {
        crate::known_hosts::read(&self.stored.path)
    }

    /// Returns a local directory with the batch's journal, downloading it if the batch is detached.
    pub fn current_state(&self) -> Result<LocalBatchState, Error> {
        let selection = LogSelection::new(ResultPart::Nothing, FileLists::Omitted);
        let take_snapshot =
            async { Ok::<_, Error>(self.client().snapshot(selection).await?.map(|updater| updater.snapshot)) };
        let snapshot = if self.is_detached() { block_on(take_snapshot)? } else { None };
        let path = snapshot.as_ref().map_or(&self.stored.path, |snapshot| &snapshot.path).clone();
        Ok(LocalBatchState { batch: StoredBatch { path, ..self.stored.clone() }, snapshot })
    }

    /// Describes the finished batch, and how to retry it.
    pub fn describe_outcome(&self, end_marker: &EndMarker) -> String {
        let batch = &self.stored;
        let titan_manager::BatchCompletion { completed, failed, .. } = end_marker.completion;
        let name = batch.header.as_ref().map_or("", |header| header.name.as_str());
        let total = pluralize(end_marker.final_total(&batch.path), "task");
        let mut description =
            format!("batch {} ({}) has finished: {}", batch.id, printable(name), end_marker.state.as_str());
        let _ = write!(description, ", {completed} of {total} COMPLETED");
        if failed > 0 {
            let _ = write!(description, ", {failed} FAILED");
        }
        let mut journal = self.local_history();
        if end_marker.state == BatchLifecycle::Failed
            && journal.catch_up().is_ok()
            && let Some(command) = retry::suggest_command(batch, &journal.history)
        {
            let action = if failed > 0 { "retry" } else { "run the remaining tasks" };
            let _ = write!(description, " ({action} with: {command})");
        }
        if batch.has_unprinted_results() {
            let _ = write!(
                description,
                "\n  some of its results were not printed; print them with: {}",
                batch.command("resume")
            );
        }
        description
    }

    /// Removes the batch from its hosts. Call this only after all results have been downloaded.
    pub(crate) async fn remove_from_hosts(&self, client: &BatchClient, detach_record: &DetachRecord) {
        let unreachable_hosts = client.release_from_hosts(detach_record).await;
        if !unreachable_hosts.is_empty() {
            self.frontend.warn(&format!(
                "cannot reach {}, which may still have a copy of the batch; remove the copy later with: {}",
                printable(&unreachable_hosts.join(", ")),
                self.store().command("clean --caches")
            ));
        }
    }

    pub(crate) fn interrupted_error(&self, step: LifecycleStep, shutdown_reason: ShutdownReason) -> LifecycleError {
        LifecycleError::Interrupted { batch: Box::new(self.stored.clone()), step, shutdown_reason }
    }

    /// Checks that the batch's working directory and root still exist. `command` is the subcommand that the error's
    /// hint suggests.
    pub(crate) fn check_project_dirs(&self, batch: &Batch, command: &'static str) -> Result<(), LifecycleError> {
        for path in [&batch.working_dir, &batch.root] {
            std::fs::read_dir(path).map_err(|source| LifecycleError::ProjectDirMissing {
                batch: Box::new(self.stored.clone()),
                command,
                path: path.clone(),
                source,
            })?;
        }
        Ok(())
    }
}
