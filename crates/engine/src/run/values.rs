//! Connects the jobs of a batch to their values: those that the journal has, and those that are still to be read.

use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::values::ignore_warnings;
use titan_config::values::split::InputChunk;
use titan_manager::HostId;
use titan_manager::journal::JournalEntry;
use titan_manager::{JobSpec, ManagerRecord};
use titan_proto::id::JobId;
use titan_proto::message::JobPayload;
use titan_spec::batch::{BatchKind, JobValues, ValueLists};
use titan_spec::order::TaskOrder;
use titan_store::saved_pipe::SavedPipe;
use titan_store::values;
use titan_system::now_ms;
use tokio::sync::mpsc;

use super::{PreparedBatch, jobs};
use crate::tasks::feed::{self, FeedEvent, ValueFeedSource};
use crate::tasks::spec::{PreparedJob, PreparedTasks};

/// Maximum number of events that the value feeds (the threads that read task values) can queue for the driver.
const FEED_CHANNEL_CAPACITY: usize = 256;

impl PreparedBatch<'_> {
    /// Reads all remaining values into the journal, so that a manager on another machine can run the batch.
    pub async fn journal_remaining_values(mut self) -> Result<(), Error> {
        self.start_epoch().await?;
        let journal = self.directory.journal();
        for (job, source) in self.value_sources {
            let task_count = feed::journal_all(job, source, &self.recovered, self.directory).await?;
            let records = [ManagerRecord::JobGrown { job, task_count }, ManagerRecord::JobClosed { job }];
            journal.append(records.map(|record| JournalEntry::Manager { record, at_ms: now_ms() }), None);
        }
        Ok(journal.commit().await?)
    }

    /// Recreates the tasks whose values are in the journal, and updates the task count of their jobs.
    pub(super) fn restore_tasks(&mut self) {
        for (job, _) in &self.value_sources {
            if let PreparedJob { spec, tasks: PreparedTasks::Command(tasks) } = &mut self.jobs[job.0 as usize] {
                spec.task_count = feed::restore_tasks(*job, tasks, &mut self.recovered);
            }
        }
    }

    /// Returns the jobs to submit to the manager, with the rows and the joins that are known.
    pub(super) fn job_specs(&self, order: &TaskOrder) -> Vec<JobSpec> {
        let earlier_duration = |name: &str| match &self.batch.kind {
            BatchKind::File(file) => file.earlier_durations_us.get(name).copied().map(Duration::from_micros),
            BatchKind::Kernel | BatchKind::Command => None,
        };
        let complete = |(id, job): (JobId, &PreparedJob)| {
            let mut spec = JobSpec { expected_duration: earlier_duration(&job.spec.name), ..job.spec.clone() };
            if let (Some(environment), JobPayload::Command(command)) = (self.environments.of_job(id), &mut spec.work) {
                command.environment = Some(environment.key());
                let hosts = (0..).map(HostId).zip(&*self.host_names);
                spec.excluded_hosts = hosts
                    .filter_map(|(host, name)| Some((host, environment.skipped_hosts.get(name)?.clone())))
                    .collect();
            }
            match order.task_count_and_joins(id) {
                Some((task_count, joins)) => JobSpec { task_count, joins: joins.clone(), awaits_rows: false, ..spec },
                None => spec,
            }
        };
        (0..).map(JobId).zip(&self.jobs).map(complete).collect()
    }

    /// Starts the threads that read values, and returns both ends of the channel on which they report new tasks.
    pub(super) fn start_feeds(&mut self) -> Result<(mpsc::Sender<FeedEvent>, mpsc::Receiver<FeedEvent>), Error> {
        let (sender, feed_events) = mpsc::channel(FEED_CHANNEL_CAPACITY);
        for (job, source) in std::mem::take(&mut self.value_sources) {
            if matches!(source, ValueFeedSource::FromStart(_)) {
                self.start_counting(job, &sender);
            }
            if let PreparedTasks::Command(tasks) = &self.jobs[job.0 as usize].tasks {
                let fingerprints = self.recovered.fingerprints(job).to_vec();
                feed::spawn(job, Arc::clone(tasks), source, fingerprints, self.directory, sender.clone())?;
            }
        }
        Ok((sender, self.options.part_receiver.take().map_or(feed_events, |receiver| receiver.events)))
    }

    /// Reports how many tasks a job will have, because its feed reads only a limited number of values ahead. The count
    /// is only displayed, so errors are ignored.
    fn start_counting(&self, job: JobId, events: &mpsc::Sender<FeedEvent>) {
        if let Some(task_count) = self.total_tasks {
            let _ = events.try_send(FeedEvent::Counted { task_count });
        } else if let JobValues::Lists(lists) = &self.batch.jobs[job.0 as usize].values
            && lists.is_one_regular_file()
            && let Ok(inputs) = values::open(lists, &self.batch.working_dir, None, &ignore_warnings())
        {
            let _ = feed::spawn_counter(inputs.values, self.directory, events.clone());
        }
    }

    /// Opens the value lists of a job, unless all values are in the journal. Also returns the number of tasks, if it is
    /// known.
    pub(super) fn open_value_source(
        &self,
        lists: &ValueLists,
        job: JobId,
    ) -> Result<(ValueFeedSource, Option<u64>), Error> {
        let is_closed = self.recovered.is_closed(job) && !SavedPipe::is_incomplete(self.directory.path());
        jobs::check_split_file(self.batch, job)?;
        if is_closed && lists.is_streamed() {
            return Ok((ValueFeedSource::Closed, None));
        }
        if lists.split_rules.is_some() {
            let last_chunk = self.recovered.last_values(job).and_then(InputChunk::from_values);
            let saved_pipe = self.directory.saved_pipe();
            let unfinished_chunks = self.recovered.retained_values(job).filter_map(InputChunk::from_values);
            if let Some(saved_pipe) = saved_pipe {
                saved_pipe.restore_chunks(last_chunk.as_ref(), unfinished_chunks);
            }
            return Ok((
                ValueFeedSource::Continued(values::read_chunks(
                    lists,
                    &self.batch.working_dir,
                    saved_pipe,
                    last_chunk,
                )?),
                None,
            ));
        }
        let opened_lists =
            values::open(lists, &self.batch.working_dir, self.directory.saved_pipe(), &self.options.on_warning)?;
        match opened_lists.early_error {
            Some(error) => Err(error.into()),
            None if is_closed => Ok((ValueFeedSource::Closed, opened_lists.task_count)),
            None => Ok((ValueFeedSource::FromStart(opened_lists.values), opened_lists.task_count)),
        }
    }
}
