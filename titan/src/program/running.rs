//! The thread that runs a batch for a program.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use titan_config::Error;
use titan_config::cluster::Cluster;
use titan_engine::driver;
use titan_engine::run::{Options, Ready};
use titan_engine::sinks::Reporter;
use titan_engine::tally::files::FileSummary;
use titan_manager::End;
use titan_manager::journal::Past;
use titan_project::fetch::Fetch;
use titan_project::snapshot;
use titan_project::snapshot::Snapshot;
use titan_spec::batch::Batch;
use titan_store::dir::{BatchDir, Conclusion};
use titan_store::ended::BatchState;
use titan_store::ending::{Ending, Endings};
use titan_store::specification::{Heading, Specification};
use titan_store::{Store, Stored, now_ms};
use tokio::sync::mpsc::UnboundedSender;

use super::hosts::{HostState, Hosts};
use super::{check_ready, program_name};

/// Files that the batch has left as a whole, or why it couldn't go on.
pub(super) type Files = Result<Vec<PathBuf>, Error>;

/// A batch that runs on a thread of its own.
#[derive(Debug)]
pub(super) struct Running {
    endings: UnboundedSender<Ending>,
    hosts: Hosts,
    stored: Stored,
    specification: Arc<Specification>,
}

/// Makes a batch without jobs, which begins in the current folder.
pub(super) fn batch(cluster: &Cluster) -> Result<Batch, Error> {
    check_ready(cluster)?;
    let folder = std::env::current_dir()?;
    Ok(Batch { name: program_name(), root: folder.clone(), folder, cluster: cluster.clone(), ..Batch::default() })
}

impl Running {
    /// Starts a batch. `ended` is called at its end.
    pub(super) fn start(
        batch: Batch,
        store: Option<&Path>,
        options: Options,
        reporter: Box<dyn Reporter>,
        ended: impl FnOnce(Files) + Send + 'static,
    ) -> Result<Self, Error> {
        let heading = Heading {
            name: batch.name.clone(),
            shown: program_name(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            began_ms: now_ms(),
        };
        let secret = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), heading.began_ms);
        let specification = Arc::new(Specification { heading, secret, batch });
        let (store, state) = (Store::find(store)?, specification.batch.cluster.state);
        let directory = match options.asking {
            Some(_) => store.create_ephemeral(secret, state)?,
            None => store.create(&specification, state)?,
        };
        let batch = &specification.batch;
        // The program may change its files as soon as this returns. A missing shared input fails the tasks instead.
        if let Some(Err(problem)) =
            Snapshot::is_needed(batch).then(|| snapshot::take(batch, directory.path(), &mut |_, _| ()))
            && batch.jobs.iter().any(|job| job.sync.is_some() || job.has_venv)
        {
            directory.discard();
            return Err(Error::asked(problem));
        }
        let stored = directory.stored();
        let (endings, asked) = Endings::channel();
        let hosts = Hosts::default();
        let seen = hosts.clone();
        let shared = Arc::clone(&specification);
        let run = move || ended(run(&shared.batch, directory, options, (reporter, seen), asked));
        thread::Builder::new().name("batch".to_owned()).spawn(run)?;
        Ok(Self { endings, hosts, stored, specification })
    }

    /// Returns the hosts as they are at the moment.
    pub(super) fn hosts(&self) -> Vec<HostState> {
        self.hosts.states()
    }

    /// Downloads the files that hosts have kept, and returns their directories.
    pub(super) fn fetch(&self, destination: &Path) -> Result<Vec<PathBuf>, Error> {
        let Specification { secret, batch: Batch { cluster, jobs, .. }, .. } = &*self.specification;
        let batch = &self.stored;
        let fetch = Fetch { batch, journal: &batch.path, secret: *secret, cluster, jobs, tasks: None, destination };
        // The caller's thread may belong to an async runtime.
        let outcome = thread::scope(|scope| scope.spawn(|| titan_engine::runtime::block_on(fetch.run())).join());
        let outcome = outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        match outcome.problems.is_empty() {
            true => Ok(outcome.fetched.into_iter().map(|task| task.directory).collect()),
            false => Err(Error::of_hosts(outcome.problems.join("; "))),
        }
    }

    /// Returns the messages about hosts and files that the command line would print. See [`FileSummary::read`] for `is_idle`.
    pub(super) fn warnings(&self, is_idle: bool) -> Result<Vec<String>, Error> {
        let batch = &self.specification.batch;
        let files = FileSummary::read(&self.stored.path, batch, is_idle)?;
        let conflicts = files.conflicts(&batch.kind, &|task| (u64::from(task.index) + 1).to_string());
        Ok([self.hosts.warnings(), conflicts, files.warnings(&self.stored.command("fetch"))].concat())
    }

    /// Ends the batch for good.
    pub(super) fn cancel(&self) {
        // Sending fails only if the batch is over.
        let _ = self.endings.send(Ending::Dropped);
    }
}

fn run(
    batch: &Batch,
    directory: BatchDir,
    options: Options,
    (reporter, mut hosts): (Box<dyn Reporter>, Hosts),
    mut endings: Endings,
) -> Files {
    let leaves_trace = options.asking.is_none();
    let ready = Ready::new(batch, &directory, Past::default(), options)?;
    hosts.name(ready.hosts());
    let ended = titan_engine::runtime::block_on(async {
        let warn = |warning: &str| hosts.warn(warning);
        let installed = tokio::select! {
            biased;
            installed = ready.install_venv(&|_| (), &warn) => installed,
            _ = endings.next() => Err(Error::asked("the batch was cancelled")),
        };
        installed.inspect_err(|_| directory.discard())?;
        ready.run(&mut hosts, reporter, &mut endings).await
    })?;
    if leaves_trace {
        conclude(&directory, &ended)?;
    }
    // Whoever hears of the end finds what is left in its place.
    drop(directory);
    match ended {
        driver::Ended { write_error: Some(error), .. } => Err(error.into()),
        driver::Ended { verdict: Some(verdict), .. } if verdict.end == End::NoWorkers => {
            Err(Error::here(format!("no usable workers: {}", hosts.troubles())))
        }
        driver::Ended { feed_error: Some(reason), .. } => Err(Error::asked(reason)),
        driver::Ended { files, .. } => Ok(files?),
    }
}

/// Records how the batch has ended.
fn conclude(directory: &BatchDir, ended: &driver::Ended) -> Result<(), Error> {
    let (Some(verdict), None) = (ended.verdict, &ended.write_error) else { return Ok(()) };
    let (state, exit_code) = match verdict {
        _ if ended.ending.is_some() => (BatchState::Cancelled, 1),
        verdict if verdict.failed + verdict.cancelled > 0 => (BatchState::Failed, 1),
        _ => (BatchState::Completed, 0),
    };
    let is_final = verdict.end != End::NoWorkers;
    Ok(directory.conclude(Conclusion { verdict, exit_code, is_final, state, ended_at_ms: None })?)
}
