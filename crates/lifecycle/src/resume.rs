//! Opens an interrupted or failed batch to continue it.

use std::fs::File;

use titan_config::Error;
use titan_config::cluster::slots::{Jobs, Slots};
use titan_config::text::printable;
use titan_manager::journal::Past;
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, Values};
use titan_spec::hosts::{HostSelection, Reselection};
use titan_store::dir::BatchDir;
use titan_store::ended::{BatchState, EndMark};
use titan_store::intake::Intake;
use titan_store::owner::Owner;
use titan_store::values::unread;
use titan_store::{Store, Stored};

use crate::error::LifecycleError;
use crate::handle::BatchHandle;
use crate::inputs::{self, InputVersion};
use crate::run::{OpenBatch, RunMode};
use crate::{earlier, kernel};

#[derive(Debug, Default)]
pub struct ResumeOptions {
    pub retry_failed: bool,
    /// The default is the old version, or the new one for a retry, which usually follows a fix.
    pub inputs: Option<InputVersion>,
    /// The values that an interrupted pipe did not deliver.
    pub more_values: Option<File>,
    /// Hosts that replace those of the batch.
    pub hosts: Option<HostSelection>,
    /// Slots on each of the batch's own hosts.
    pub jobs: Option<Jobs>,
}

pub enum Resumption {
    /// There is nothing left to run or to deliver.
    Finished(EndMark),
    Open(Box<OpenBatch>),
}

impl BatchHandle {
    /// Opens the batch to run its remaining tasks. `adjust` may change its settings for this run.
    pub fn resume(
        &self,
        options: ResumeOptions,
        adjust: &dyn Fn(&mut Batch) -> Result<(), Error>,
    ) -> Result<Resumption, LifecycleError> {
        let Self { stored, frontend } = self;
        if self.is_on_hosts() {
            return Err(LifecycleError::ResumeDetached(Box::new(stored.clone())));
        }
        let store = self.store();
        let mut open =
            OpenBatch::continued(self, store.open(stored, &|earlier| frontend.convert(earlier))?, RunMode::Resumed);
        let OpenBatch { batch, directory, past, .. } = &mut open;
        let counts = past.counts();
        let has_work = |end: &EndMark| {
            let can_retry = end.state != BatchState::Cancelled && counts.completed < counts.total;
            (options.retry_failed && can_retry) || stored.has_unprinted_results()
        };
        if let Some(end) = EndMark::read(&stored.path).filter(|end| !has_work(end)) {
            return Ok(Resumption::Finished(end));
        }
        if options.more_values.is_some() && !Intake::is_part(directory.path()) {
            return Err(LifecycleError::NoPipe(stored.id.clone()));
        }
        adjust(batch)?;
        // The command has run when the batch was cancelled.
        batch.printing.on_finish.take_if(|_| stored.has_unprinted_results());
        self.check_project(batch, "resume")?;
        match options.hosts {
            Some(hosts) => hosts.apply_to(batch),
            None => {
                self.reselect_hosts(batch, options.jobs)?;
                batch.add_hosts(&past.added_hosts);
            }
        }
        titan_report::check(&batch.printing, &batch.folder)?;
        reopen_pipe(batch, directory, past, options.more_values)?;
        kernel::check_resumed(batch, directory.path())?;
        let default_version = if options.retry_failed { InputVersion::New } else { InputVersion::Old };
        inputs::choose(batch, directory, past, options.inputs.unwrap_or(default_version), &**frontend)?;
        earlier::warn(batch, &store, Some(&stored.id), &**frontend);
        open.options.reuse = earlier::reuse(batch, &store, &**frontend).resumed();
        open.options.retries_failed = options.retry_failed && !open.past.is_cancel_requested;
        Ok(Resumption::Open(Box::new(open)))
    }

    /// Rereads the cluster file, because a host may be what failed.
    fn reselect_hosts(&self, batch: &mut Batch, jobs: Option<Jobs>) -> Result<(), LifecycleError> {
        match HostSelection::repeat(batch, jobs)? {
            Reselection::Selected(hosts) => {
                hosts.apply_to(batch);
                return Ok(());
            }
            Reselection::FileMissing(file) => {
                let file = printable(&file.to_string_lossy());
                self.frontend
                    .notice(batch, &format!("{file} no longer exists: resuming the batch with its previous hosts"));
            }
            Reselection::Fixed => {}
        }
        batch.cluster.hosts.iter_mut().for_each(|host| host.slots = jobs.map_or(host.slots, Slots::Jobs));
        Ok(())
    }
}

/// Returns the newest batch that is idle and unfinished. A retry prefers the newest idle batch if that has failed.
pub fn default_to_resume(store: &Store, retries_failed: bool) -> Option<Stored> {
    let is_idle = |batch: &Stored| matches!(Owner::of(&batch.path), Owner::Nobody);
    let has_failed = |batch: &Stored| {
        let end = EndMark::read(&batch.path);
        end.is_some_and(|end| end.state == BatchState::Failed && end.verdict.failed + end.verdict.cancelled > 0)
    };
    let mut idle = store.list().into_iter().filter(is_idle).peekable();
    let failed = idle.next_if(|newest| retries_failed && has_failed(newest));
    failed.or_else(|| idle.find(|batch| EndMark::read(&batch.path).is_none()))
}

/// Reopens the saved input of a pipe, unless the log has all of its values.
fn reopen_pipe(batch: &Batch, directory: &BatchDir, past: &Past, more: Option<File>) -> Result<(), Error> {
    let lists = batch.jobs.iter().zip(0..).find_map(|(job, number)| match &job.values {
        Values::Lists(lists) => Some((lists, JobId(number))),
        _ => None,
    });
    let Some((lists, job)) = lists else { return Ok(()) };
    let is_closed = past.is_closed(job) && !Intake::is_part(directory.path());
    let Some(name) = lists.pipe().filter(|_| !is_closed) else { return Ok(()) };
    directory.reopen_pipe(lists, more).map_err(|error| unread(name, &error))
}
