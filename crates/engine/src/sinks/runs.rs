//! The sink of an array of kernel runs. Each run has an output of its own, which is written when all of the run's tasks have completed.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use kernels::{OutputKind, SinkReport};
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::{at, folder_of, named};
use titan_manager::journal::Entry;
use titan_manager::{Lifecycle, TaskEnd};
use titan_project::commit::Committer;
use titan_project::files::TaskFiles;
use titan_project::reuse::{Reuse, ReusedResult};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::job::Target;
use titan_store::journal::Journal;
use titan_store::spool::{Reader, Spool};
use titan_store::temporaries::Temporaries;

use super::command::Outlet;
use super::outputs::Outputs;
use super::{JobSink, Reporter};
use crate::tasks::kernels::KernelRuns;

/// The sinks of all runs that are under way. A run writes its output when all of its tasks have completed, and nothing otherwise.
pub(crate) struct RunsSink {
    runs: Arc<KernelRuns>,
    job: JobId,
    root: PathBuf,
    batch: String,
    temporaries: Temporaries,
    spool: Spool,
    committer: Arc<Committer>,
    runs_under_way: SortedMap<u32, Run>,
    /// Tasks that were committed, and whose end the sink hasn't heard yet.
    told: SortedSet<u32>,
    journal: Journal,
    /// Written runs, each after the journal position that records it. When the journal is on the disk up to there, the results of the run's
    /// tasks are removed.
    removable: VecDeque<(u64, u32)>,
    reuse: Reuse,
    /// Runs whose output is already in its place.
    in_place: SortedSet<u32>,
}

struct Run {
    /// Sink and outputs of the run. `None` until a task has completed, and after a failure, since the run then writes nothing.
    open: Option<Open>,
    is_spoiled: bool,
    /// Number of tasks that haven't finished.
    left: u32,
    /// Number of tasks whose end the sink hasn't heard yet.
    untold: u32,
}

struct Open {
    sink: Box<dyn kernels::Sink>,
    outputs: Outputs,
}

impl Run {
    /// Gives up the output, because a task has failed or the output can't be written.
    fn spoil(&mut self) {
        self.is_spoiled = true;
        if let Some(open) = self.open.take() {
            open.outputs.abandon();
        }
    }
}

impl RunsSink {
    pub(crate) fn new(runs: Arc<KernelRuns>, job: JobId, outlet: &Outlet<'_>) -> Self {
        let group = runs.group();
        let placed = outlet.past.placed_of(job);
        Self {
            runs,
            job,
            root: outlet.committer.project.root.clone(),
            batch: outlet.directory.id().to_string(),
            temporaries: outlet.directory.temporaries(),
            spool: outlet.directory.spool(),
            committer: Arc::clone(&outlet.committer),
            runs_under_way: SortedMap::new(),
            told: SortedSet::new(),
            journal: outlet.directory.journal().clone(),
            removable: VecDeque::new(),
            reuse: outlet.reuse.clone(),
            in_place: placed.map(|(task, _)| task.index / group).collect(),
        }
    }

    fn open(&self, run: u32) -> io::Result<Open> {
        let plan = self.runs.plan(run).map_err(|error| io::Error::other(error.problem))?;
        titan_config::paths::check_project(&self.root)?;
        let output = self.runs.output();
        let path = self.runs.target(run);
        let target = match output.kind {
            OutputKind::File | OutputKind::Film { .. } => {
                std::fs::create_dir_all(folder_of(&at(&self.root, &path))).map_err(|error| named(&path, &error))?;
                Target::of(output.kind, path)
            }
            OutputKind::Folder => Target::Folder(path),
        };
        let targets = SortedMap::from([(output.name.to_owned(), target)]);
        let outputs = Outputs::new(targets, self.root.clone(), self.batch.clone(), self.temporaries.clone(), None);
        let sink = plan.sink(Box::new(outputs.clone()))?;
        Ok(Open { sink, outputs })
    }

    fn completed(&self, number: u32, task: u32, run: &mut Run) -> io::Result<()> {
        let open = match &mut run.open {
            Some(open) => open,
            none => none.insert(self.open(number)?),
        };
        let results = RunResults { reader: self.spool.reader(self.job), first: number * self.runs.group() };
        open.sink.completed(task, &results)
    }

    fn take_run(&mut self, number: u32) -> Run {
        let group = self.runs.group();
        let new = Run { open: None, is_spoiled: false, left: group, untold: group };
        self.runs_under_way.remove(&number).unwrap_or(new)
    }

    /// Adds the result of a task that has completed.
    fn add(&mut self, number: u32, task: u32, run: &mut Run) -> io::Result<()> {
        let is_needed = !run.is_spoiled && !self.in_place.contains(&number);
        let taken = if is_needed { self.completed(number, task, run) } else { Ok(()) };
        if taken.is_err() {
            run.spoil();
        }
        taken.and(self.count_down(number, run))
    }

    /// Counts a task as finished. After the last one the run's output is written.
    fn count_down(&mut self, number: u32, run: &mut Run) -> io::Result<()> {
        run.left -= 1;
        match run.open.take_if(|_| run.left == 0) {
            Some(open) => self.put(number, open).inspect_err(|_| run.spoil()),
            None => Ok(()),
        }
    }

    /// Concludes a run when the ends of all its tasks are known. Without an output the results of its tasks stay, since a failed task may
    /// be tried again.
    fn conclude(&mut self, number: u32, run: &Run) {
        if !run.is_spoiled {
            let told: Vec<Entry> = self.tasks_of(number).map(|task| Entry::Told { task }).collect();
            let noted = self.journal.write(told, None);
            self.removable.push_back((noted, number));
        }
        let durable = self.journal.committed_now();
        while let Some((_, number)) = self.removable.pop_front_if(|(noted, _)| *noted <= durable) {
            self.tasks_of(number).for_each(|task| self.spool.remove(task));
        }
    }

    /// Takes over the output of a task's run from an earlier batch, which has made it already.
    fn take_over(&mut self, task: TaskId, reused: &ReusedResult) -> io::Result<()> {
        if self.in_place.insert(task.index / self.runs.group()) {
            self.committer.record(task, &self.committer.commit_reused(task, reused, &TaskFiles::default())?);
        }
        Ok(())
    }

    fn tasks_of(&self, number: u32) -> impl Iterator<Item = TaskId> + use<> {
        let job = self.job;
        let group = self.runs.group();
        (number * group..(number + 1) * group).map(move |index| TaskId { job, index })
    }

    fn put(&self, run: u32, open: Open) -> io::Result<()> {
        let outputs = open.outputs.clone();
        let put = self.finish_run(run, open);
        if put.is_err() {
            outputs.abandon();
        }
        put
    }

    fn finish_run(&self, run: u32, Open { sink, outputs }: Open) -> io::Result<()> {
        sink.finish()?;
        let anchor = self.runs.leaves(run).map_err(io::Error::other)?.target(b"").as_os_str().len() as u32;
        let last = self.tasks_of(run).last().expect("a run has a task");
        self.committer.record(last, &self.committer.commit(last, outputs.finish(anchor)?)?);
        Ok(())
    }
}

impl JobSink for RunsSink {
    /// Adds a task to its run. The last task puts the run's output in its place.
    fn commit(&mut self, task: TaskId) -> io::Result<Option<String>> {
        let group = self.runs.group();
        let number = task.index / group;
        let index = task.index % group;
        let mut run = self.take_run(number);
        let added = match self.reuse.files_of(task) {
            Some(files) => self.take_over(task, &files).and(self.count_down(number, &mut run)),
            None => self.add(number, index, &mut run),
        };
        self.told.insert(task.index);
        self.runs_under_way.insert(number, run);
        added.map(|()| None)
    }

    fn ended(&mut self, end: TaskEnd, _at_ms: u64, _reporter: &mut dyn Reporter) -> io::Result<()> {
        let group = self.runs.group();
        let number = end.task.index / group;
        let index = end.task.index % group;
        let mut run = self.take_run(number);
        // A completed task was already added by `commit`, unless an earlier titan process committed it.
        if !self.told.remove(&end.task.index) {
            if end.state == Lifecycle::Completed {
                self.add(number, index, &mut run)?;
            } else {
                run.spoil();
                self.count_down(number, &mut run)?;
            }
        }
        run.untold -= 1;
        match run.untold {
            0 => self.conclude(number, &run),
            _ => drop(self.runs_under_way.insert(number, run)),
        }
        Ok(())
    }

    fn finish(&mut self, _complete: bool, _reporter: &mut dyn Reporter) -> io::Result<Option<SinkReport>> {
        Ok(None)
    }
}

/// The results of one run, whose tasks are numbered from 0.
struct RunResults {
    reader: Reader,
    first: u32,
}

impl kernels::Results for RunResults {
    fn read_at(&self, task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.reader.read_at(self.first + task, offset, buffer)
    }
}
