//! Creates a new batch.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;

use titan_config::Error;
use titan_engine::run::plan::{Plan, PlanOptions};
use titan_engine::run::{EngineOptions, PreparedBatch};
use titan_engine::runtime::block_on;
use titan_manager::journal::RecoveredState;
use titan_project::environment::conda::CondaRequest;
use titan_project::environment::python::PythonDependencies;
use titan_spec::batch::Batch;
use titan_store::BatchStore;
use titan_store::specification::{BatchHeader, BatchSpecification};
use titan_system::now_ms;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;
use crate::logs::LogMode;
use crate::run::{OpenBatch, RunMode};
use crate::{environment, inputs, kernel, output_paths, overlap, records, related_batches, scripts, streamed_values};

#[derive(Default)]
pub struct StartOptions<'a> {
    /// The `--batch-dir` option, which overrides the default directory that contains all batches.
    pub batch_dir: Option<&'a Path>,
    /// The command line or program name that is shown in batch listings.
    pub command_line: String,
    /// Whether to suggest `--reuse` if an earlier batch has reusable results.
    pub suggest_reuse: bool,
    /// Whether `--results` and `--joblog` append to the logs of another batch.
    pub append_to_logs: bool,
    pub engine_options: EngineOptions,
}

/// A newly created batch. Its inputs are not snapshotted yet, so the caller may still add input files.
pub struct NewBatch(pub OpenBatch);

impl NewBatch {
    pub fn create(
        mut batch: Batch,
        options: StartOptions<'_>,
        frontend: Arc<dyn Frontend>,
    ) -> Result<Self, LifecycleError> {
        let store = BatchStore::locate(options.batch_dir)?.with_removal_hook(records::save_before_removal);
        let start_lock = overlap::check_batch_file(&batch, None, &store, &frontend)?;
        related_batches::check_downloaded(&batch, &store, &frontend)?;
        inspect(&batch, &store, &options, &*frontend)?;
        related_batches::inherit_durations(&mut batch, &store, &*frontend);
        let record = records::open_for_start(&mut batch, &store, &*frontend)?;
        let header = BatchHeader {
            name: batch.name.clone(),
            command_line: options.command_line,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_at_ms: now_ms(),
        };
        // `RandomState` is randomly seeded, which makes the hash unpredictable.
        let secret = RandomState::new().hash_one(header.started_at_ms);
        let specification = BatchSpecification { header, secret, batch };
        let retention = specification.batch.cluster.state;
        // `part_receiver` is set if a program submits kernel tasks one at a time through Titan's Rust API. The batch is
        // then not persisted, because its results are useless without that program.
        let (mode, directory) = match options.engine_options.part_receiver {
            Some(_) => (RunMode::Ephemeral, store.create_ephemeral(secret, retention)?),
            None => (RunMode::New, store.create(&specification, retention)?),
        };
        drop(start_lock);
        environment::record(&specification.batch, &directory).map_err(LifecycleError::Write)?;
        let mut engine_options = EngineOptions { record, ..options.engine_options };
        engine_options.value_observers.extend(streamed_values::observer(&specification.batch, Arc::clone(&frontend)));
        Ok(Self(OpenBatch {
            handle: BatchHandle::new(directory.to_stored(), frontend),
            batch: specification.batch,
            directory,
            recovered: RecoveredState::default(),
            mode,
            log_mode: if options.append_to_logs { LogMode::Append } else { LogMode::Replace },
            engine_options,
            is_recovery: false,
        }))
    }

    /// Snapshots the inputs. Once this returns, edits to the project no longer affect the batch.
    pub fn open(mut self) -> Result<OpenBatch, LifecycleError> {
        self.0.engine_options.snapshot =
            inputs::take_initial_snapshot(&self.0.batch, &self.0.directory, &*self.0.handle.frontend)?;
        Ok(self.0)
    }
}

/// Gives the notices that starting `batch` would give, without storing anything.
pub fn check(batch: &Batch, options: &StartOptions<'_>, frontend: &dyn Frontend) -> Result<(), Error> {
    inspect(batch, &BatchStore::locate(options.batch_dir)?, options, frontend)?;
    inputs::describe_without_snapshot(batch, frontend)?;
    // Other problems with an environment show only while it is installed.
    let mut warnings = BTreeSet::new();
    for job in &batch.jobs {
        warnings.extend(CondaRequest::for_job(&batch.root, job).err().map(|error| error.to_string()));
        if job.environment.has_venv() {
            warnings.extend(
                PythonDependencies::for_job(&batch.root, job)
                    .map_or_else(|error| Some(error.problem), |dependencies| dependencies.unsupported_file_warning()),
            );
        }
    }
    for warning in warnings {
        frontend.notice(batch, &format!("warning: {warning}"));
    }
    if let Some(note) = scripts::describe_ignored_errors(batch) {
        frontend.notice(batch, &note);
    }
    Ok(())
}

/// Decides which tasks `--reuse` would run, without storing a batch.
pub fn plan(
    batch: &Batch,
    options: &StartOptions<'_>,
    is_detached: bool,
    frontend: &dyn Frontend,
) -> Result<Plan, Error> {
    let store = BatchStore::locate(options.batch_dir)?;
    let batch = &mut batch.clone();
    let record = records::open_for_start(batch, &store, frontend).unwrap_or_else(|error| {
        frontend.warn(&format!("warning: a real run would stop, because {}", error.problem));
        records::open_for_resume(batch, &store, frontend)
    });
    let directory = store.create_for_dry_run(RandomState::new().hash_one(now_ms()))?;
    let options = EngineOptions { record, ..EngineOptions::default() };
    let prepared = PreparedBatch::new(batch, &directory, RecoveredState::default(), options)?;
    block_on(prepared.plan(PlanOptions { is_detached, is_dry_run: true }))
}

/// Reports the mistakes and gives the notices that need no batch directory.
fn inspect(
    batch: &Batch,
    store: &BatchStore,
    options: &StartOptions<'_>,
    frontend: &dyn Frontend,
) -> Result<(), Error> {
    output_paths::check_distinct(batch)?;
    kernel::warn_about_missing_encoder(batch, frontend);
    if options.suggest_reuse {
        related_batches::suggest_reuse(batch, store, frontend);
    }
    Ok(())
}
