//! Restores a batch from its log and assembles what runs it.
//!
//! A new batch, `titan resume` and a newly elected leader all take the same path: [`Ready::new`] restores the tasks from
//! the log, the manager commits a new epoch, and only then does the driver contact agents and adopt what they run.
//!
//! - [`mod@hosts`]: the manager's settings and the task of each host.
//! - [`jobs`]: checks before any job runs.
//! - [`reopen`]: which finished tasks run again.
//! - [`sinks`]: where results go.

mod hosts;
mod jobs;
mod reopen;
mod sinks;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Scheduler;
use titan_config::values::Warn;
use titan_config::values::combine::Rows;
use titan_config::values::split::Chunk;
use titan_launch::{Direct, Transport};
use titan_manager::journal::{Boot, Entry, JobName, Past};
use titan_manager::{Config, End, Event, HostId, Manager, Record};
use titan_project::commit::Committer;
use titan_project::files::{Committed, InputError, OutputReport};
use titan_project::python;
use titan_project::reuse::Reuse;
use titan_project::snapshot::Snapshot;
use titan_proto::id::{Epoch, JobId, TaskId};
use titan_proto::message::Work;
use titan_spec::batch::{Batch, Lists, Run, Values};
use titan_spec::paths::path_of;
use titan_store::dir::BatchDir;
use titan_store::ending::Endings;
use titan_store::intake::Intake;
use titan_store::request::{Call, Requester};
use titan_store::versions::VersionStore;
use titan_store::{mailbox, now_ms, values};
use tokio::sync::mpsc;

use crate::driver::follower::{Downloaded, Follower};
use crate::driver::recorder::Recorder;
use crate::driver::staging::Staging;
use crate::driver::updates::Services;
use crate::driver::{Driver, Ended, Inputs, Jobs, MAX_HOST_EVENTS, Observer, Settings};
use crate::sinks::deferred::NoReporter;
use crate::sinks::outputs::Outputs;
use crate::sinks::{Reporter, SinkThread};
use crate::tasks::feed::{self, Fed, Remaining};
use crate::tasks::parts::Asking;
use crate::tasks::spec::{ReadyJob, ReadyTasks};
use jobs::{check_jobs, plan_of};

/// Time beyond SIGKILL to wait for the outcomes of tasks that were told to stop.
const STOP_MARGIN: Duration = Duration::from_secs(1);
/// Additional time for stopped tasks to send their checkpoints.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of messages about new tasks that wait for the driver.
const MAX_FED: usize = 256;

/// A run of a batch. It is boxed so that the driver is compiled once, not in each crate that starts it.
pub type Running<'a> = Pin<Box<dyn Future<Output = Result<Ended, Error>> + 'a>>;

/// What the process that runs a batch adds to it.
pub struct Options {
    pub transport: Arc<dyn Transport>,
    /// True if failed tasks are retried.
    pub retries_failed: bool,
    /// Results of earlier batches that need not be computed again.
    pub reuse: Reuse,
    /// Values that a program supplies.
    pub given: Option<Rows>,
    /// Parts of kernel runs that a program requests. Such a batch has no other tasks.
    pub asking: Option<Asking>,
    /// Receives warnings about lists of values.
    pub warn: Warn,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            transport: Arc::new(Direct),
            retries_failed: false,
            reuse: Reuse::default(),
            given: None,
            asking: None,
            warn: Arc::new(|_: &str| ()),
        }
    }
}

/// A batch that is ready to run.
pub struct Ready<'a> {
    batch: &'a Batch,
    directory: &'a BatchDir,
    scheduler: Scheduler,
    past: Past,
    /// Names of all hosts that the batch has ever had. A host's ID is its position, even after a resume with other hosts.
    hosts: Arc<[String]>,
    jobs: Vec<ReadyJob>,
    /// Sources of the jobs that grow.
    sources: Vec<(JobId, Remaining)>,
    /// Number of tasks, if it is known before they are read.
    total: Option<u64>,
    /// The shared inputs, or why they cannot be read. That fails only the tasks that need them.
    snapshot: Result<Snapshot, Arc<InputError>>,
    options: Options,
}

impl<'a> Ready<'a> {
    /// Prepares a batch for a new manager. `past` is the state in its log.
    pub fn new(batch: &'a Batch, directory: &'a BatchDir, mut past: Past, options: Options) -> Result<Self, Error> {
        reopen::unfinished_work(batch, directory, &mut past, options.retries_failed);
        let mut ready = Self::restore(batch, directory, past, options)?;
        ready.snapshot = Snapshot::open(batch, directory.path()).map_err(Arc::new);
        for (job, ready_job) in batch.jobs.iter().zip(&mut ready.jobs) {
            if let (true, Work::Command(command)) = (job.has_venv, &mut ready_job.spec.work) {
                command.venv = ready.snapshot.as_ref().map_err(Error::usage)?.venv;
            }
        }
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
            let (source, of_job) = match &job.values {
                Values::Lists(lists) => ready.remaining(lists, id)?,
                Values::Given => (ready.options.given.take().map_or(Remaining::Closed, Remaining::Rest), None),
                Values::Array(_) | Values::OnHost(_) => continue,
            };
            ready.sources.push((id, source));
            ready.total = ready.total.zip(of_job).map(|(total, of_job)| total + of_job);
        }
        Ok(ready)
    }

    /// Prepares a detached batch for [`Ready::download`]. All of its values are in the log.
    pub fn for_download(batch: &'a Batch, directory: &'a BatchDir, mut past: Past) -> Result<Self, Error> {
        reopen::stopped_tasks(directory, &mut past, false);
        let mut ready = Self::restore(batch, directory, past, Options::default())?;
        for (job, id) in batch.jobs.iter().zip((0..).map(JobId)) {
            if matches!(job.values, Values::Lists(_) | Values::Given) {
                ready.sources.push((id, Remaining::Closed));
                // Names that depend on the total must not differ from those of an attached run.
                let is_known = matches!(&job.values, Values::Lists(lists) if !lists.is_read_slowly());
                ready.total = ready.total.filter(|_| is_known).map(|total| total + ready.past.marks(id).len() as u64);
            }
        }
        Ok(ready)
    }

    fn restore(batch: &'a Batch, directory: &'a BatchDir, past: Past, options: Options) -> Result<Self, Error> {
        if past.boot != directory.boot() && directory.boot() != Boot::Replicated {
            VersionStore::of_batch(directory.path()).remove_damaged();
        }
        let mut hosts = past.hosts.clone();
        for host in &batch.cluster.hosts {
            if !hosts.contains(&host.name) {
                hosts.push(host.name.clone());
            }
        }
        let jobs = batch.jobs.iter().map(|job| ReadyJob::new(batch, job, directory.path()));
        let mut jobs = jobs.collect::<Result<Vec<_>, _>>()?;
        jobs.extend(options.asking.as_ref().map(|asking| asking.parts.job()));
        check_jobs(batch, &jobs)?;
        let scheduler = batch.rules.over(&batch.cluster.scheduler);
        Ok(Self {
            batch,
            directory,
            scheduler,
            past,
            hosts: hosts.into(),
            jobs,
            sources: Vec::new(),
            total: Some(0),
            snapshot: Ok(Snapshot::default()),
            options,
        })
    }

    /// Returns the names of all hosts that the batch has ever had.
    pub fn hosts(&self) -> &Arc<[String]> {
        &self.hosts
    }

    pub fn batch(&self) -> &'a Batch {
        self.batch
    }

    pub fn directory(&self) -> &'a BatchDir {
        self.directory
    }

    pub fn jobs(&self) -> &[ReadyJob] {
        &self.jobs
    }

    /// Returns the state that earlier managers have left in the log.
    pub fn past(&self) -> &Past {
        &self.past
    }

    /// Returns the number of tasks that are made of lists, if it is known before they are read.
    pub fn total(&self) -> Option<u64> {
        self.total
    }

    /// Returns true if no manager has worked on the batch before.
    pub fn is_new(&self) -> bool {
        self.past.epoch == Epoch::default()
    }

    /// Installs the batch's Python environment on all hosts that lack it. Both functions receive messages for the user.
    pub async fn install_venv(&self, progress: &dyn Fn(&str), warn: &dyn Fn(&str)) -> Result<(), Error> {
        match self.snapshot.as_ref().ok().and_then(|snapshot| snapshot.venv) {
            Some(key) => python::install(self.batch, key, self.directory, progress, warn).await,
            None => Ok(()),
        }
    }

    /// Runs the batch in this process and delivers its results. Requests arrive through the directory's mailbox.
    pub fn run<'f>(
        self,
        observer: &'f mut dyn Observer,
        reporter: Box<dyn Reporter>,
        endings: &'f mut Endings,
    ) -> Running<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let directory = self.directory;
            let committer = self.local_committer();
            let (sink, outputs) = self.delivering_sinks(&committer, reporter)?;
            let (requester, requests) = Requester::channel();
            let run = self.drive(observer, sink, committer.committed.clone(), requests, endings);
            let ended = mailbox::serve_during(directory.path(), requester, run).await?;
            Ok(commit_outputs(ended, outputs, &committer))
        })
    }

    /// Runs the batch as the leader of its replicas. Results stay in the log.
    pub fn lead<'f>(self, observer: &'f mut dyn Observer, requests: mpsc::Receiver<Call>) -> Running<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let committer = self.committer(None);
            let sink = SinkThread::start(self.deferred_sinks(&committer)?, Box::new(NoReporter), None, self.directory)?;
            self.drive(observer, sink, committer.committed.clone(), requests, &mut Endings::channel().1).await
        })
    }

    /// Delivers the results of a detached batch as they are downloaded.
    pub fn download<'f>(
        mut self,
        observer: &'f mut dyn Observer,
        reporter: Box<dyn Reporter>,
        download: mpsc::Receiver<Downloaded>,
        endings: &'f mut Endings,
    ) -> Running<'f>
    where
        'a: 'f,
    {
        Box::pin(async move {
            let committer = self.local_committer();
            let (mut sink, outputs) = self.delivering_sinks(&committer, reporter)?;
            self.restore_tasks();
            self.past.open_attempts().for_each(|(attempt, task)| sink.begun(attempt, task));
            let config = Config { follows: true, ..self.manager_config() };
            let sources = self.jobs.iter().map(|job| job.tasks.for_driver()).collect();
            let manager = Manager::resumed(config, self.past);
            let recorder = Recorder::new(manager, &self.hosts, self.directory, sink, observer);
            let mut setup: Vec<Event> =
                (0..self.hosts.len() as u32).map(|id| Event::HostStarting { host: HostId(id) }).collect();
            setup.push(Event::Submit(self.jobs.into_iter().map(|job| job.spec).collect()));
            setup.extend(self.sources.iter().map(|(job, _)| Event::Close { job: *job }));
            let follower = Follower::new(recorder, sources, committer.committed.clone());
            let ended = follower.run(setup, download, endings).await;
            Ok(commit_outputs(ended, outputs, &committer))
        })
    }

    /// Reads all remaining values into the log, so that a manager on another machine can run the batch.
    pub async fn complete_log(mut self) -> Result<(), Error> {
        self.begin().await?;
        let journal = self.directory.journal();
        for (job, source) in self.sources {
            let mut tasks = self.past.taken(job);
            for values in source.after(self.past.marks(job))? {
                let values = values?;
                feed::check(tasks, &values)?;
                journal.append([Entry::Taken { task: TaskId { job, index: tasks }, values }], None);
                tasks += 1;
            }
            let records = [Record::Grown { job, tasks }, Record::Closed { job }];
            journal.append(records.map(|record| Entry::Manager { record, at_ms: now_ms() }), None);
        }
        Ok(journal.commit().await?)
    }

    fn job_names(&self) -> Vec<JobName> {
        self.jobs.iter().map(|job| JobName { name: job.spec.name.clone(), group: job.spec.group }).collect()
    }

    fn restore_tasks(&mut self) {
        for (job, _) in &self.sources {
            if let ReadyJob { spec, tasks: ReadyTasks::Command(tasks) } = &mut self.jobs[job.0 as usize] {
                spec.tasks = feed::restore(*job, tasks, &mut self.past);
            }
        }
    }

    /// Returns the channel on which new tasks arrive.
    fn start_feeds(&mut self) -> Result<mpsc::Receiver<Fed>, Error> {
        let (sender, fed) = mpsc::channel(MAX_FED);
        for (job, source) in std::mem::take(&mut self.sources) {
            if let ReadyTasks::Command(tasks) = &self.jobs[job.0 as usize].tasks {
                let marks = self.past.marks(job).to_vec();
                feed::start(job, Arc::clone(tasks), source, marks, self.directory, sender.clone())?;
            }
        }
        Ok(self.options.asking.take().map_or(fed, |asking| asking.fed))
    }

    /// Commits a new epoch, before anything else happens.
    async fn begin(&mut self) -> Result<(), Error> {
        let plan = plan_of(self.jobs.iter().map(|job| &job.spec));
        if self.past.plan().is_some_and(|before| before != plan) {
            let problem = format!("cannot resume batch {}: the task list has changed", self.directory.id());
            let remedy =
                "start a new batch, because either the titan binary or a file that the batch reads has changed";
            return Err(Error::usage(problem).with_hint(remedy));
        }
        let previous = self.past.epoch;
        let began = Entry::Began {
            epoch: Epoch(previous.0 + 1),
            boot: self.directory.boot(),
            hosts: self.hosts.to_vec(),
            jobs: self.job_names(),
            plan,
            retries_failed: self.options.retries_failed,
            at_ms: now_ms(),
        };
        if self.past.downloaded != (0, 0) {
            // Another handover starts a new replicated log.
            self.directory.journal().append([Entry::Downloaded { from: 0, until: 0 }], None);
        }
        self.directory.begin(began.clone()).await?;
        tracing::info!(batch = %self.directory.id(), epoch = previous.0 + 1, "the manager has started");
        self.past.add(began, true);
        self.past.epoch = previous;
        Ok(())
    }

    async fn drive(
        mut self,
        observer: &mut dyn Observer,
        sink: SinkThread,
        committed: Committed,
        requests: mpsc::Receiver<Call>,
        endings: &mut Endings,
    ) -> Result<Ended, Error> {
        self.restore_tasks();
        self.begin().await?;
        let live_backlog = sink.live_backlog();
        let fed = self.start_feeds()?;
        let (specs, sources): (Vec<_>, Vec<_>) =
            self.jobs.iter().map(|job| (job.spec.clone(), job.tasks.for_driver())).unzip();
        let services = Services::restore(self.batch, self.directory, &self.past, &sources);
        let identifies = specs.iter().zip(&sources).any(|(spec, tasks)| spec.tasks > 0 && tasks.identity(0).is_some());
        self.snapshot.iter_mut().for_each(|snapshot| snapshot.identify_environment(self.batch, self.directory.path()));
        self.options.reuse.start(self.batch, self.directory.path(), self.snapshot.as_mut().ok());
        let snapshot = std::mem::replace(&mut self.snapshot, Ok(Snapshot::default()));
        let staging = Staging::new(self.batch.root.clone(), self.directory, snapshot, committed, identifies);
        let checkpoints = staging.checkpoints().clone();
        let config = self.manager_config();
        let is_cancelled = self.past.is_cancel_requested;
        let added = self.past.added_hosts.iter().map(|host| host.request).collect();
        let warnings = std::mem::take(&mut self.past.warnings);
        let manager = Manager::resumed(config.clone(), std::mem::take(&mut self.past));
        let recorder = Recorder::new(manager, &self.hosts, self.directory, sink, observer);
        let (host_events, events) = mpsc::channel(MAX_HOST_EVENTS);
        let hosts = self.host_tasks(recorder.clock(), live_backlog, &config, checkpoints, host_events, added)?;
        let settings = Settings {
            tick: self.scheduler.tick,
            stop_timeout: self.stop_timeout(),
            has_single_output: self.batch.jobs.iter().any(|job| matches!(job.run, Run::Kernel(_))),
            has_checkpoints: self.batch.has_checkpoints(),
            keeps_order: self.batch.printing.tasks.keeps_order(),
            reuse: self.options.reuse,
        };
        drop(self.jobs);
        let jobs = Jobs { sources, staging, services };
        let inputs = Inputs { hosts: events, fed, requests };
        Ok(Driver::new(recorder, self.directory, settings, jobs, hosts, inputs, warnings)
            .run(specs, is_cancelled, endings)
            .await)
    }

    /// Returns the maximum time that stopping the batch takes. Services stop one after another, after all other tasks.
    fn stop_timeout(&self) -> Duration {
        let services = self.batch.jobs.iter().filter_map(|job| job.service.as_ref());
        let margin = if self.batch.has_checkpoints() { CHECKPOINT_TIMEOUT } else { STOP_MARGIN };
        self.batch.rules.kill_after + margin + services.map(|service| service.stop_within).sum::<Duration>()
    }

    /// Opens the lists of a job, unless the log has all values. Also returns the number of tasks, if it is known.
    fn remaining(&self, lists: &Lists, job: JobId) -> Result<(Remaining, Option<u64>), Error> {
        let is_closed = self.past.is_closed(job) && !Intake::is_part(self.directory.path());
        jobs::check_split_file(self.batch, job)?;
        if is_closed && lists.is_read_slowly() {
            return Ok((Remaining::Closed, None));
        }
        if lists.splitting.is_some() {
            let last = self.past.last_values(job).and_then(Chunk::from_values);
            let intake = self.directory.intake();
            let unfinished = self.past.unfinished_values(job).filter_map(Chunk::from_values);
            if let Some(intake) = intake {
                intake.restore_chunks(last.as_ref(), unfinished);
            }
            return Ok((Remaining::Rest(values::chunks(lists, &self.batch.folder, intake, last)?), None));
        }
        let tasks = values::open(lists, &self.batch.folder, self.directory.intake(), &self.options.warn)?;
        match tasks.problem {
            Some(error) => Err(error.into()),
            None if is_closed => Ok((Remaining::Closed, tasks.total)),
            None => Ok((Remaining::Whole(tasks.values), tasks.total)),
        }
    }
}

/// Commits a kernel's outputs if the batch ran to completion, and adds the outputs of all tasks to the outcome.
fn commit_outputs(mut ended: Ended, outputs: Option<Outputs>, committer: &Committer) -> Ended {
    let done = ended.verdict.filter(|it| it.end == End::Done && ended.written.is_some() && ended.ending.is_none());
    match (done, outputs) {
        (Some(verdict), Some(outputs)) => {
            let task = TaskId { job: JobId(0), index: 0 };
            ended.files = outputs.finish(0).and_then(|changes| committer.commit(task, changes)).map(|commit| {
                // Only a retry has to recognize the incomplete output as its own.
                if verdict.failed + verdict.cancelled > 0 {
                    committer.record(task, &commit);
                } else {
                    committer.publish(task, &commit);
                }
                commit.files.iter().map(|file| path_of(&file.path).to_owned()).collect()
            });
        }
        (Some(_), None) => ended.files = Ok(committer.committed.lock().files()),
        (None, _) => {}
    }
    ended.report =
        OutputReport::new(&committer.committed.lock(), &committer.project.root, done.is_some() && ended.files.is_ok());
    ended
}
