//! A stored batch, whoever runs it, and read-only queries about it.

use std::fmt::Write;
use std::path::Path;
use std::sync::Arc;

use titan_config::Error;
use titan_config::paths::folder_of;
use titan_config::text::{counted, printable};
use titan_control::client::{Client, Snapshot, User};
use titan_engine::runtime::block_on;
use titan_engine::tally::files::FileSummary;
use titan_proto::id::TaskId;
use titan_spec::batch::{Batch, Kind};
use titan_store::detached::Detached;
use titan_store::ended::{BatchState, EndMark};
use titan_store::ending::Ending;
use titan_store::live::Live;
use titan_store::specification::Specification;
use titan_store::view::View;
use titan_store::{Store, Stored};
use tokio::sync::watch;

use crate::error::{LifecycleError, Step};
use crate::frontend::Frontend;

/// Refers to a batch without locking it. Its methods block, so they must not be called inside a runtime.
#[derive(Clone)]
pub struct BatchHandle {
    pub stored: Stored,
    pub(crate) frontend: Arc<dyn Frontend>,
}

/// The current state of a batch, in files.
pub struct CurrentState {
    /// The batch, with the path of the copy if there is one.
    pub batch: Stored,
    /// The temporary copy of a detached batch.
    pub copy: Option<Snapshot>,
}

impl BatchHandle {
    pub fn new(stored: Stored, frontend: Arc<dyn Frontend>) -> Self {
        Self { stored, frontend }
    }

    /// Finds a batch by its ID, a prefix of that or its name. The default is the most recent batch.
    pub fn find(
        batch_dir: Option<&Path>,
        name: Option<&str>,
        frontend: Arc<dyn Frontend>,
    ) -> Result<Self, LifecycleError> {
        let store = Store::existing(batch_dir)?;
        let stored = match name {
            Some(name) => store.named(name)?,
            None => store.list().into_iter().next().ok_or(LifecycleError::NoBatches)?,
        };
        Ok(Self::new(stored, frontend))
    }

    pub(crate) fn store(&self) -> Store {
        Store::at(folder_of(&self.stored.path))
    }

    /// Returns true if the hosts own the batch.
    pub fn is_on_hosts(&self) -> bool {
        Detached::of(&self.stored.path).is_some()
    }

    pub fn specification(&self) -> Result<Specification, Error> {
        self.stored.specification(&|earlier| self.frontend.convert(earlier))
    }

    /// Like [`Self::specification`], but a batch of format 1 gets only its hosts.
    pub fn partial_specification(&self) -> Result<Specification, Error> {
        self.stored.specification(&|earlier| self.frontend.convert_hosts(earlier))
    }

    /// Returns a client that reports when the batch does not respond.
    pub fn client(&self) -> Client {
        self.interruptible_client().0
    }

    /// Also returns the sender that withdraws the client's requests.
    pub(crate) fn interruptible_client(&self) -> (Client, watch::Sender<bool>) {
        let (interrupt, is_interrupted) = watch::channel(false);
        let frontend = Arc::clone(&self.frontend);
        let user = User { notify: Arc::new(move |notice| frontend.progress(notice)), is_interrupted };
        (Client::new(&self.stored).with_user(user), interrupt)
    }

    /// Describes how the batch's files differ from those of a local run. Unless it `is_idle`, it may yet replace older files.
    pub fn describe_files(&self, is_idle: bool) -> Result<Vec<String>, Error> {
        let batch = self.specification()?.batch;
        let files = FileSummary::read(&self.stored.path, &batch, is_idle)?;
        let label = |task: TaskId| match batch.kind {
            Kind::File(_) => format!("{} {}", batch.jobs[task.job.0 as usize].name, u64::from(task.index) + 1),
            Kind::Command | Kind::Kernel => (u64::from(task.index) + 1).to_string(),
        };
        Ok([files.conflicts(&batch.kind, &label), files.warnings(&self.stored.command("fetch"))].concat())
    }

    /// Returns the HTML report.
    pub fn report(&self) -> Result<String, Error> {
        let recorded = self.specification().ok().map(|specification| specification.batch);
        let state = self.current_state()?;
        let mut view = View::of(&self.stored)?;
        if let Some(live) = state.copy.as_ref().and_then(|copy| Live::read(&copy.path)) {
            view.live = live;
        }
        titan_report::page(&self.stored, recorded, &state.batch.path, &view)
    }

    pub fn status(&self) -> Result<View, Error> {
        block_on(self.client().status())
    }

    /// Returns where the batch's journal and retained output can be read. For a detached batch, it downloads them.
    pub fn current_state(&self) -> Result<CurrentState, Error> {
        let copy = if self.is_on_hosts() { block_on(self.client().snapshot())? } else { None };
        let path = copy.as_ref().map_or(&self.stored.path, |copy| &copy.path).clone();
        Ok(CurrentState { batch: Stored { path, ..self.stored.clone() }, copy })
    }

    /// Describes the finished batch, and how to retry it.
    pub fn describe_end(&self, end: &EndMark) -> String {
        let batch = &self.stored;
        let titan_manager::Verdict { completed, failed, cancelled, .. } = end.verdict;
        let name = batch.heading.as_ref().map_or("", |heading| heading.name.as_str());
        let total = counted(completed + failed + cancelled, "task");
        let mut line = format!("batch {} ({}) has finished: {}", batch.id, printable(name), end.state.word());
        let _ = write!(line, ", {completed} of {total} COMPLETED");
        if failed > 0 {
            let _ = write!(line, ", {failed} FAILED");
            if end.state != BatchState::Cancelled {
                let _ = write!(line, " (retry with: {})", batch.way_on(" --retry-failed"));
            }
        } else if cancelled > 0 && end.state == BatchState::Failed {
            let _ = write!(line, " (run the remaining tasks with: {})", batch.way_on(" --retry-failed"));
        }
        if batch.has_unprinted_results() {
            let _ =
                write!(line, "\n  some of its results were not printed; print them with: {}", batch.command("resume"));
        }
        line
    }

    /// Removes the batch from its hosts, once all of its results are local.
    pub(crate) async fn release(&self, detached: &Detached) {
        let unreachable = Client::new(&self.stored).release(detached).await;
        if !unreachable.is_empty() {
            self.frontend.warn(&format!(
                "cannot reach {}, which may still have a copy of the batch; run 'titan clean' later to remove the copy",
                printable(&unreachable.join(", "))
            ));
        }
    }

    pub(crate) fn interrupted(&self, step: Step, ending: Ending) -> LifecycleError {
        LifecycleError::Interrupted { batch: Box::new(self.stored.clone()), step, ending }
    }

    /// Checks that the directories in which the batch was started still exist. `command` continues the batch.
    pub(crate) fn check_project(&self, batch: &Batch, command: &'static str) -> Result<(), LifecycleError> {
        for path in [&batch.folder, &batch.root] {
            std::fs::read_dir(path).map_err(|source| LifecycleError::ProjectMissing {
                batch: Box::new(self.stored.clone()),
                command,
                path: path.clone(),
                source,
            })?;
        }
        Ok(())
    }
}
