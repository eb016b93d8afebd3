//! Runs a batch: puts its hosts, the manager and the driver together.
//!
//! # Layout
//! - this file: from a batch and its past to its end.
//! - [`mod@hosts`]: its hosts, and the rules by which they are used. [`jobs`]: what is checked before any job runs.
//! - [`sinks`]: where results go.

mod hosts;
mod jobs;
mod sinks;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use titan_manager::journal::past::BOOT_OF_DEPUTIES;
use titan_manager::journal::{Entry, JobName, Past};
use titan_manager::{HostId, Manager, Record};
use titan_proto::id::{Epoch, JobId, TaskId};
use tokio::sync::{mpsc, watch};

use crate::batch::{Batch, Lists, Run, Values};
use crate::deputy::appoint::{self, Handed, Members, Tell};
use crate::deputy::door::Post;
use crate::deputy::home::{Away, Fetched};
use crate::deputy::mandate::Mandate;
use crate::driver::allocations::Allocations;
use crate::driver::clock::Clock;
use crate::driver::staging::Staging;
use crate::driver::updates::Services;
use crate::driver::{Driver, Ended, Inlets, MAX_HOST_EVENTS, Observer, Settings};
use crate::ending::Endings;
use crate::files::Committed;
use crate::intake::Intake;
use crate::launch::Locale;
use crate::reuse::Reuse;
use crate::sinks::{JobSink, Reporter, SinkThread};
use crate::state::dir::BatchDir;
use crate::tasks::feed::{self, Fed, Remaining};
use crate::tasks::inputs::Needed;
use crate::tasks::parts::Asking;
use crate::tasks::spec::{ReadyJob, ReadyTasks};
use jobs::{check_jobs, plan_of};
use titan_config::Error;
use titan_config::cluster::Scheduler;
use titan_config::values::Warn;
use titan_config::values::combine::Rows;

/// Time beyond the SIGKILL for which titan waits for the outcomes of tasks that it has told to stop.
const STOP_MARGIN: Duration = Duration::from_secs(1);
/// Most messages about new tasks that wait for the driver.
const MAX_FED: usize = 256;

/// Part that this titan has in a batch.
#[derive(Default)]
pub enum Role {
    /// It runs the batch, and delivers the results.
    #[default]
    Whole,
    /// It runs the batch for deputies. Results stay for whoever attaches.
    Deputy { post: Arc<Post>, mandate: Mandate, locale: Option<Locale> },
    /// Deputies run the batch. This titan delivers the results.
    Home(mpsc::Receiver<Fetched>),
    /// It only prepares the batch for deputies.
    HandsOver,
}

/// Additions to a batch that come with the process that runs it.
pub struct Options {
    pub role: Role,
    /// True if tasks that have FAILED are tried again.
    pub retries_failed: bool,
    /// Results of earlier batches that needn't be made again.
    pub reuse: Reuse,
    /// Values that a program gives.
    pub given: Option<Rows>,
    /// Parts of kernel runs that a program asks for. Such a batch has no other tasks, and leaves no trace.
    pub asking: Option<Asking>,
    /// Receives warnings about lists of values.
    pub warn: Warn,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            role: Role::Whole,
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
    /// Names of all hosts that the batch has ever had. A host is known by its position in this list, even after the batch is resumed with
    /// other hosts.
    hosts: Arc<[String]>,
    jobs: Vec<ReadyJob>,
    /// Sources of the jobs that grow.
    sources: Vec<(JobId, Remaining)>,
    /// Number of tasks, if it is known before they are read.
    total: Option<u64>,
    is_new: bool,
    options: Options,
}

impl<'a> Ready<'a> {
    /// Makes the tasks of a batch whose directory is open. `past` is what earlier titan processes have left in the journal.
    pub fn new(batch: &'a Batch, directory: &'a BatchDir, mut past: Past, mut options: Options) -> Result<Self, Error> {
        let emptied = match options.role {
            Role::Home(_) => Vec::new(),
            _ => directory.reopen_services(&mut past, batch),
        };
        let spool = directory.spool();
        past.reopen_stopped(options.retries_failed).into_iter().for_each(|task| spool.remove(task));
        directory.reopen_without_result(&mut past);
        directory.reopen_users(&mut past, batch, &emptied);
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
        let (mut sources, mut total) = (Vec::new(), Some(0));
        for (job, id) in batch.jobs.iter().zip(0..).map(|(job, number)| (job, JobId(number))) {
            let (source, of_job) = match &job.values {
                Values::Lists(lists) => remaining(batch, lists, id, directory, &past, &options.warn)?,
                Values::Given => (options.given.take().map_or(Remaining::Closed, Remaining::Rest), None),
                Values::Array(_) | Values::OnHost(_) => continue,
            };
            sources.push((id, source));
            total = total.zip(of_job).map(|(total, of_job)| total + of_job);
        }
        let scheduler = batch.rules.over(&batch.cluster.scheduler);
        let (hosts, is_new) = (hosts.into(), past.epoch == Epoch::default());
        Ok(Self { batch, directory, scheduler, past, hosts, jobs, sources, total, is_new, options })
    }

    /// Returns the names of all hosts that the batch has ever had.
    pub fn hosts(&self) -> &Arc<[String]> {
        &self.hosts
    }

    pub fn jobs(&self) -> &[ReadyJob] {
        &self.jobs
    }

    /// Returns the state that earlier titan processes have left in the journal.
    pub fn past(&self) -> &Past {
        &self.past
    }

    /// Returns the number of tasks that are made of lists, if it is known before they are read.
    pub fn total(&self) -> Option<u64> {
        self.total
    }

    /// True if no titan process has worked on the batch before.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Runs the batch to its end, and puts the outputs of a kernel in their places. Fails if it can't begin.
    ///
    /// The future is boxed, since otherwise each crate that calls this would compile the whole driver again.
    pub fn run<'f>(
        self,
        observer: &'f mut dyn Observer,
        reporter: Box<dyn Reporter>,
        endings: &'f mut Endings,
    ) -> Pin<Box<dyn Future<Output = Result<Ended, Error>> + 'f>>
    where
        'a: 'f,
    {
        Box::pin(self.run_to_end(observer, reporter, endings))
    }

    async fn run_to_end(
        mut self,
        observer: &mut dyn Observer,
        reporter: Box<dyn Reporter>,
        endings: &mut Endings,
    ) -> Result<Ended, Error> {
        let committed = Committed::of_past(&self.past);
        let outputs = self.outputs(&*reporter)?;
        let sinks = self.sinks(&committed, outputs.as_ref())?;
        let (sender, mut fed) = mpsc::channel(MAX_FED);
        for (job, source) in std::mem::take(&mut self.sources) {
            let ReadyJob { spec, tasks: ReadyTasks::Command(tasks) } = &mut self.jobs[job.0 as usize] else { continue };
            let journal = self.directory.journal().clone();
            spec.tasks = feed::start(job, Arc::clone(tasks), source, &mut self.past, journal, sender.clone())?;
        }
        drop(sender);
        match self.options.asking.take() {
            Some(asking) => {
                self.directory.begin_without_trace()?;
                fed = asking.fed;
            }
            None => self.begin()?,
        }
        let mut ended = self.drive(observer, (sinks, reporter), &committed, fed, endings).await?;
        let is_done = ended.verdict.is_some_and(|verdict| verdict.end == titan_manager::End::Done);
        if ended.written.is_some() && is_done && ended.ending.is_none() {
            ended.files = outputs.map_or(Ok(Vec::new()), |outputs| outputs.commit());
            if let Ok(files) = &mut ended.files {
                files.extend(committed.files());
            }
        }
        Ok(ended)
    }

    /// Hands the batch over to deputies on its hosts. What runs there goes on.
    pub async fn hand_over(mut self, members: &Members, tell: Tell<'_>) -> Result<Away, Error> {
        self.options.role = Role::HandsOver;
        self.begin()?;
        let made = Committed::of_past(&self.past);
        let mut needed = Needed::new(&self.batch.root, &made);
        for (job, source) in std::mem::take(&mut self.sources) {
            let journal = self.directory.journal();
            let mut tasks = self.past.marks(job).len() as u32;
            let of_job = &self.batch.jobs[job.0 as usize];
            for task in (0..tasks).map(|index| TaskId { job, index }) {
                if !self.past.is_told(task)
                    && let Some(values) = self.past.values(task)
                {
                    needed.add(of_job, &values, task.index);
                }
            }
            if let Remaining::Whole(values) | Remaining::Rest(values) = source {
                for values in values.skip(tasks as usize) {
                    let values = values.map_err(Error::asked)?;
                    needed.add(of_job, &values, tasks);
                    journal.note_soon([Entry::Taken { task: TaskId { job, index: tasks }, values }], None);
                    tasks += 1;
                }
            }
            let at_ms = crate::state::now_ms();
            let records = [Record::Grown { job, tasks }, Record::Closed { job }];
            journal.note_soon(records.map(|record| Entry::Manager { record, at_ms }), None);
        }
        self.batch.jobs.iter().for_each(|job| needed.add_array(job));
        let untold = self.past.untold().collect();
        appoint::hand_over(
            &self.batch.cluster,
            self.directory,
            Handed { files: needed.files, untold, hosts: self.hosts },
            members,
            tell,
        )
        .await
    }

    /// Records that a new manager begins. This is on the disk before anything else happens.
    fn begin(&mut self) -> Result<(), Error> {
        let plan = plan_of(self.jobs.iter().map(|job| &job.spec));
        if self.past.plan().is_some_and(|before| before != plan) {
            let problem = format!("cannot resume batch {}: the task list has changed", self.directory.id());
            let remedy = "start a new batch, because either the titan binary or a file that the batch reads has \
                 changed";
            return Err(Error::asked(problem).with_remedy(remedy));
        }
        let began = Entry::Began {
            epoch: Epoch(self.past.epoch.0 + 1),
            boot: match self.options.role {
                Role::Deputy { .. } | Role::HandsOver => BOOT_OF_DEPUTIES.to_owned(),
                _ => titan_agent::machine::boot(),
            },
            hosts: self.hosts.to_vec(),
            jobs: self.jobs.iter().map(|job| JobName { name: job.spec.name.clone(), group: job.spec.group }).collect(),
            plan,
            retries_failed: self.options.retries_failed,
            at_ms: crate::state::now_ms(),
        };
        self.directory.begin(began.clone())?;
        let before = self.past.epoch;
        self.past.add(began, true);
        self.past.epoch = before;
        Ok(())
    }

    async fn drive(
        mut self,
        observer: &mut dyn Observer,
        (sinks, reporter): (Vec<Box<dyn JobSink>>, Box<dyn Reporter>),
        committed: &Committed,
        fed: mpsc::Receiver<Fed>,
        endings: &mut Endings,
    ) -> Result<Ended, Error> {
        let sink = SinkThread::start(sinks, reporter, self.directory.spool())?;
        let clock = Clock::start();
        let (events_sender, events) = mpsc::channel(MAX_HOST_EVENTS);
        let (end, stopped) = watch::channel(false);
        let config = self.manager_config();
        let role = std::mem::take(&mut self.options.role);
        let is_deputy = matches!(role, Role::Deputy { .. });
        let (hosts, followed) = match role {
            Role::Home(followed) => ((Vec::new(), Allocations::default()), Some(followed)),
            role => (self.host_tasks(clock, &config, events_sender, stopped, &role)?, None),
        };
        let manager = Manager::resumed(config, std::mem::take(&mut self.past));
        let settings = Settings {
            tick: self.scheduler.tick,
            stop: self.stop_span(),
            is_one: self.batch.jobs.iter().any(|job| matches!(job.run, Run::Kernel(_))),
            reuse: self.options.reuse.clone(),
            is_fleeting: self.jobs.iter().any(|job| matches!(job.tasks, ReadyTasks::Parts(_))),
            others: if followed.is_some() { (0..self.hosts.len() as u32).map(HostId).collect() } else { Vec::new() },
            holds_starts: is_deputy,
        };
        let jobs: (Vec<_>, Vec<_>) = self.jobs.into_iter().map(|job| (job.spec, job.tasks.for_driver())).unzip();
        let identifies = jobs.0.iter().zip(&jobs.1).any(|(spec, tasks)| spec.tasks > 0 && tasks.identity(0).is_some());
        let services = Services::of(self.batch, self.directory, &jobs.1);
        let staging = Staging::new(self.batch.root.clone(), committed.clone(), identifies);
        let inlets = Inlets { events, fed, followed };
        let driver = Driver::new(manager, clock, self.directory, sink, inlets, (staging, services), observer);
        Ok(driver.run(jobs, hosts, settings, end, endings).await)
    }

    /// Returns the longest time until all that runs has ended when the batch is stopped. Services end one after the other, after the rest.
    fn stop_span(&self) -> Duration {
        let services = self.batch.jobs.iter().filter_map(|job| job.service.as_ref());
        self.batch.rules.kill_after + STOP_MARGIN + services.map(|service| service.stop_within).sum::<Duration>()
    }
}

/// Opens the lists of a job, if not all values were taken before. Returns the number of tasks too, if it is known.
fn remaining(
    batch: &Batch,
    lists: &Lists,
    job: JobId,
    directory: &BatchDir,
    past: &Past,
    warn: &Warn,
) -> Result<(Remaining, Option<u64>), Error> {
    let is_closed = past.is_closed(job) && !Intake::is_part(directory.path());
    if is_closed && lists.is_read_slowly() {
        return Ok((Remaining::Closed, None));
    }
    let tasks = lists.open(&batch.folder, directory.intake(), warn)?;
    match tasks.problem {
        Some(problem) => Err(Error::asked(problem)),
        None if is_closed => Ok((Remaining::Closed, tasks.total)),
        None => Ok((Remaining::Whole(tasks.values), tasks.total)),
    }
}
