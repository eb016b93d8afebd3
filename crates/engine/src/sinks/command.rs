//! The sink of a command's job. It commits the tasks' output files and decides when each end is due to be reported:
//! immediately or in task order. Results that have to wait stay in the spool.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use kernels::SinkReport;
use titan_collections::{SortedMap, SortedSet};
use titan_config::text::printable;
use titan_manager::journal::{Entry, NoteKind, Past, PlacedFile};
use titan_manager::{Lifecycle, TaskEnd};
use titan_project::commit::{Commit, Committer};
use titan_project::reuse::Reuse;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::paths::path_of;
use titan_store::dir::{BatchDir, UNDELIVERED};
use titan_store::intake::Intake;
use titan_store::journal::Journal;
use titan_store::spool::kept::KeptOutput;
use titan_store::spool::{Spool, StoredResult};
use titan_store::versions::preserve;
use titan_store::{disk, make_folders, write_file};

use super::record::TaskRecord;
use super::retryable::Retryable;
use super::{JobSink, Reporter};
use crate::tasks::JobTasks;

/// State that the sinks of all jobs of a batch have in common.
pub(crate) struct Outlet<'a> {
    /// Names of the batch's hosts.
    pub(crate) hosts: &'a Arc<[String]>,
    pub(crate) directory: &'a BatchDir,
    /// State that earlier titan processes have left in the journal.
    pub(crate) past: &'a Past,
    /// True if tasks are reported in their order, not in that of their ends.
    pub(crate) keeps_order: bool,
    /// Results of earlier batches that needn't be made again.
    pub(crate) reuse: Reuse,
    pub(crate) committer: Arc<Committer>,
}

/// Puts files in their places and has tasks reported.
pub(crate) struct CommandSink {
    hosts: Arc<[String]>,
    tasks: Arc<dyn JobTasks>,
    spool: Spool,
    committer: Arc<Committer>,
    /// Directory for results whose files are not all at their paths.
    undelivered: PathBuf,
    /// Files in place of tasks that have completed, but whose end the sink hasn't heard yet.
    in_place: SortedMap<u32, Vec<PathBuf>>,
    keeps_order: bool,
    /// Ended tasks that are reported after others. Their values and commands are asked for only then.
    held: SortedMap<u32, Unreported>,
    /// Tasks that were cancelled with the whole batch. They are reported last, and not at all if another manager takes over.
    gaps: SortedMap<u32, Unreported>,
    /// Index of the next task in order.
    next: u32,
    /// Tasks whose end an earlier titan process has reported, at least in part.
    told_before: SortedSet<u32>,
    journal: Journal,
    /// Reported tasks. Their results are removed when the report is recorded on the disk.
    removable: VecDeque<Removable>,
    kept: KeptOutput,
    retryable: Retryable,
    reuse: Reuse,
    intake: Option<Intake>,
}

/// A task that has ended and isn't reported yet.
pub(super) struct Unreported {
    pub(super) end: TaskEnd,
    /// Time of the end by this machine's clock, since 1970.
    at: Duration,
}

/// A task whose end is reported.
struct Removable {
    /// Journal position that has to be on the disk before the task's result is removed.
    noted: u64,
    task: TaskId,
    attempt: Option<AttemptId>,
    has_files: bool,
}

impl CommandSink {
    /// Makes the sink of the job with this number.
    pub(crate) fn new(outlet: &Outlet<'_>, number: usize, tasks: Arc<dyn JobTasks>) -> io::Result<Self> {
        let job = JobId(number as u32);
        let placed = outlet.past.placed_of(job);
        let told_before = outlet.past.told(job);
        let spool = outlet.directory.spool();
        let mut kept = KeptOutput::new(outlet.directory.path(), spool.clone())?;
        // The titan process that reported these tasks ended before it could remove their results.
        let left = if told_before.is_empty() { Vec::new() } else { spool.long_results() };
        for task in left.into_iter().filter(|task| task.job == job && told_before.contains(&task.index)) {
            kept.retire(task, None, true);
        }
        Ok(Self {
            undelivered: outlet.directory.path().join(UNDELIVERED),
            hosts: Arc::clone(outlet.hosts),
            retryable: Retryable::new(Arc::clone(&tasks), job, outlet.past),
            tasks,
            spool,
            committer: Arc::clone(&outlet.committer),
            in_place: placed.map(|(task, files)| (task.index, paths(files))).collect(),
            keeps_order: outlet.keeps_order,
            held: SortedMap::new(),
            gaps: SortedMap::new(),
            next: 0,
            told_before,
            journal: outlet.directory.journal().clone(),
            removable: VecDeque::new(),
            kept,
            reuse: outlet.reuse.clone(),
            intake: outlet.directory.intake().cloned(),
        })
    }

    /// Takes the next task whose turn it is.
    pub(super) fn next_due(&mut self) -> Option<Unreported> {
        while self.told_before.remove(&self.next) {
            self.next += 1;
        }
        let index = *self.held.keys().next()?;
        // A retried task may have had its turn.
        if self.keeps_order && index >= self.next {
            if index > self.next {
                return None;
            }
            self.next += 1;
        }
        self.held.remove(&index)
    }

    /// Takes a task whose report an earlier process has started.
    pub(super) fn take_out_of_turn(&mut self, index: u32) -> Option<Unreported> {
        self.told_before.insert(index);
        self.held.remove(&index)
    }

    /// Takes the tasks whose turn has never come. With `keeps_gaps`, those that have output are left to the resumed batch.
    pub(super) fn take_held(&mut self, keeps_gaps: bool) -> impl Iterator<Item = Unreported> + use<> {
        self.held.extend(std::mem::take(&mut self.gaps));
        std::mem::take(&mut self.held)
            .into_values()
            .filter(move |it| !keeps_gaps || it.end.state == Lifecycle::Cancelled)
    }

    /// Returns the record of a task, and makes room for another one.
    pub(super) fn start_report(&mut self, Unreported { end, at }: Unreported) -> TaskRecord {
        let index = end.task.index;
        let host = end.host.map(|host| self.hosts[host.0 as usize].clone());
        let committed = self.in_place.remove(&index).unwrap_or_default();
        // Tasks without a reason have completed, or were cancelled with the whole batch.
        if end.reason.is_some() {
            self.retryable.keep(index, self.tasks.values(index));
        }
        TaskRecord { end, host, asked: self.tasks.conclude(index), committed, ended: at }
    }

    /// Logs that a task was reported, unless it was cancelled: each manager decides that anew.
    pub(super) fn finish_report(&mut self, record: &TaskRecord) -> io::Result<()> {
        let TaskEnd { task, attempt, state, .. } = record.end;
        if state == Lifecycle::Cancelled {
            return Ok(());
        }
        let noted = self.journal.append([Entry::Told { task }], None);
        if !self.journal.flush() {
            // Anything that was printed from now on would be printed again.
            self.journal.sync()?;
        }
        self.removable.push_back(Removable { noted, task, attempt, has_files: !record.committed.is_empty() });
        self.remove_results();
        Ok(())
    }

    /// Removes results, as soon as the journal on the disk says that their tasks are reported.
    fn remove_results(&mut self) {
        let durable = self.journal.committed_now();
        let is_durable = |first: &mut Removable| first.noted <= durable;
        while let Some(Removable { task, attempt, has_files, .. }) = self.removable.pop_front_if(is_durable) {
            self.kept.retire(task, attempt, has_files);
        }
    }

    /// Keeps a result with all its files, for `titan fetch`. A link needs no disk space.
    fn keep_undelivered(&self, task: TaskId) -> io::Result<()> {
        let path = self.undelivered.join(task.to_string());
        make_folders(&self.undelivered)?;
        let _ = fs::remove_file(&path);
        match self.spool.open(task)? {
            Some(StoredResult::Small(result)) => write_file(&path, result.get_ref()),
            Some(StoredResult::Long(_)) => preserve(&self.spool.path(task), &path),
            None => return Ok(()),
        }?;
        disk::sync_files([&path, &self.undelivered])
    }

    /// Commits the files of a task. Also returns its collision with another task, if that fails it.
    fn commit_result(&self, task: TaskId) -> io::Result<(Commit, Option<String>)> {
        let mut result = self.spool.open(task)?.unwrap_or(StoredResult::Small(io::Cursor::default()));
        let files = self.tasks.files(task.index).unwrap_or_default();
        let commit = self.committer.commit_result(task, &mut result, &files);
        let commit = commit.inspect_err(|_| drop(self.keep_undelivered(task)))?;
        if commit.is_whole() {
            let _ = fs::remove_file(self.undelivered.join(task.to_string()));
        } else {
            self.keep_undelivered(task)?;
        }
        // The tasks of a synced job have not promised to write different files.
        let collision = commit.notes.iter().filter(|_| files.has_declared_outputs()).find_map(|(_, note)| {
            let NoteKind::Renamed { taken, other: Some(other), .. } = note else { return None };
            let whose = if other.job == task.job { "" } else { " of another job" };
            let path = printable(&String::from_utf8_lossy(taken));
            let number = u64::from(other.index) + 1;
            Some(format!("output {path} was already written by task {number}{whose}"))
        });
        Ok((commit, collision))
    }
}

impl JobSink for CommandSink {
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        let (commit, collision) = match self.reuse.files_of(task) {
            Some(reused) => {
                let declarations = self.tasks.files(task.index).unwrap_or_default();
                (self.committer.commit_reused(task, &reused, &declarations)?, None)
            }
            None => self.commit_result(task)?,
        };
        self.committer.record(task, &commit);
        self.in_place.insert(task.index, paths(&commit.files));
        Ok(collision)
    }

    fn ended(&mut self, end: TaskEnd, at_ms: u64, _reporter: &mut dyn Reporter) -> io::Result<()> {
        let index = end.task.index;
        let chunk = self.tasks.finish_chunk(index);
        if let (Some(chunk), Some(intake)) = (chunk, &self.intake)
            && end.state != Lifecycle::Cancelled
        {
            intake.release(&chunk, end.state == Lifecycle::Failed);
        }
        let is_gap = end.state == Lifecycle::Cancelled && end.reason.is_none();
        let ended = if is_gap { &mut self.gaps } else { &mut self.held };
        ended.insert(index, Unreported { end, at: Duration::from_millis(at_ms) });
        Ok(())
    }

    fn as_command(&mut self) -> Option<&mut CommandSink> {
        Some(self)
    }

    fn reopen(&mut self, task: TaskId) {
        self.held.remove(&task.index);
        self.gaps.remove(&task.index);
        self.told_before.remove(&task.index);
        self.in_place.remove(&task.index);
        self.committer.committed.lock().withdraw(task);
        self.removable.retain(|removable| removable.task != task);
        self.spool.remove(task);
        self.retryable.reopen(task.index);
    }

    fn set_hosts(&mut self, hosts: &Arc<[String]>) {
        self.hosts = Arc::clone(hosts);
    }

    fn values(&self, index: u32) -> Vec<Vec<u8>> {
        self.tasks.values(index)
    }

    fn finish(&mut self, _complete: bool, _reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>> {
        if !self.removable.is_empty() {
            self.journal.sync()?;
            self.remove_results();
        }
        Ok(None)
    }
}

/// Returns the paths of files and links, but not of folders.
fn paths(files: &[PlacedFile]) -> Vec<PathBuf> {
    let named = files.iter().filter(|file| file.content.blob().is_some());
    named.map(|file| path_of(&file.path).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::tasks::Asked;
    use titan_project::commit::Project;
    use titan_project::files::Committed;
    use titan_store::Store;

    /// Notes for which tasks `conclude` was called.
    #[derive(Default)]
    struct Noted(Mutex<Vec<u32>>);

    impl JobTasks for Noted {
        fn conclude(&self, index: u32) -> Asked {
            self.0.lock().unwrap().push(index);
            Asked::default()
        }
    }

    struct Silent;

    impl Reporter for Silent {
        fn ended(&mut self, _task: &TaskRecord, _spool: &Spool) -> io::Result<()> {
            Ok(())
        }
    }

    fn ended(index: u32) -> TaskEnd {
        TaskEnd {
            task: TaskId { job: JobId(0), index },
            state: Lifecycle::Completed,
            attempt: None,
            attempts: 1,
            host: None,
            has_result: false,
            process: None,
            reason: None,
        }
    }

    #[test]
    fn what_waits_for_its_turn_makes_no_room_for_more() {
        let folder = tempfile::tempdir().unwrap();
        let directory = Store::at(folder.path()).create(&Default::default(), Default::default()).unwrap();
        let outlet = Outlet {
            hosts: &Arc::from([]),
            directory: &directory,
            past: &Past::default(),
            keeps_order: true,
            reuse: Reuse::default(),
            committer: Arc::new(Committer::new(Project::default(), Committed::default(), &directory)),
        };
        let tasks = Arc::new(Noted::default());
        let mut sink = CommandSink::new(&outlet, 0, tasks.clone()).unwrap();
        for (index, told) in [(1, &[][..]), (2, &[]), (0, &[0, 1, 2]), (3, &[0, 1, 2, 3])] {
            sink.ended(ended(index), 0, &mut Silent).unwrap();
            while let Some(due) = sink.next_due() {
                sink.start_report(due);
            }
            assert_eq!(*tasks.0.lock().unwrap(), told, "when {index} has ended");
        }
    }
}
