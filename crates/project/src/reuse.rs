//! Finds tasks that needn't run again: an earlier batch of the same file has completed the same ones, and what they
//! left is still there.
//!
//! Two tasks are the same if their identities are. An identity is a hash of what a task runs, its environment, its
//! stdin, the contents that it is given and the files that it is to leave. If several tasks are alike, each earlier one
//! stands for one of them. Files that a task reads without having declared them aren't seen, nor is what a task does beside its files. So a
//! task that leaves no files counts only if no later batch has run it otherwise, and a task that only waits for another job runs again when
//! that one does.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use titan_agent::files::archive::UMASK;
use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::folder_of;
use titan_manager::journal::{
    Attributes, Entry, Identity, JobName, NoteKind, OutputNote, PlacedContent, PlacedFile, Remark,
};
use titan_manager::{Lifecycle, Record};
use titan_platform::sync::lock;
use titan_proto::files::{BlobId, parents};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Batch;
use titan_spec::paths::path_of;
use titan_store::hash::hash_of;
use titan_store::versions::VersionStore;
use titan_store::{Stored, view};

use crate::files::contents::content_at;
use crate::files::listing;
use crate::snapshot::{OutputVersions, Snapshot};

/// Most earlier batches that are looked at.
const MAX_BATCHES: usize = 20;

/// A file of a task that is not run.
#[derive(Debug, Clone)]
pub(crate) struct ReusedFile {
    pub(crate) file: PlacedFile,
    pub(crate) attributes: Option<Attributes>,
    /// The content to restore, if a later task has replaced the file or changed its attributes.
    pub(crate) stored: Option<PathBuf>,
}

/// What a task that is not run has left in an earlier batch.
#[derive(Debug, Clone)]
pub struct ReusedResult {
    pub(crate) files: Vec<ReusedFile>,
    /// The paths at which old files may still pass for its results.
    pub(crate) remarks: Vec<(Vec<u8>, Remark)>,
}

/// Files that earlier batches have made. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Reuse(Option<Arc<Mutex<Inner>>>);

#[derive(Debug)]
struct Inner {
    root: PathBuf,
    /// Files that earlier tasks have left, by the identity of the task.
    known: SortedMap<Identity, Vec<Arc<ReusedResult>>>,
    /// Tasks that weren't run, until their sink has been told.
    taken: SortedMap<TaskId, ReusedResult>,
    /// The directory and the outputs of each earlier batch, and then the directory of this one.
    batches: Vec<(PathBuf, OutputVersions)>,
    /// The attributes that their tasks have given to each path. Any others are the user's.
    attributes: SortedMap<Vec<u8>, Vec<Attributes>>,
    count: u64,
    /// Jobs of which a task has run in this batch.
    run: SortedSet<JobId>,
    /// True if an earlier titan may have run tasks of any job in this batch.
    is_resumed: bool,
}

impl Reuse {
    /// Collects what these batches, the newest first, have left in that folder.
    pub fn of<'b>(batches: impl Iterator<Item = &'b Stored>, root: &Path) -> Self {
        let mut known: SortedMap<Identity, Vec<Arc<ReusedResult>>> = SortedMap::new();
        // Tasks of later batches, by the names of their jobs.
        let mut newer: SortedMap<String, SortedSet<u32>> = SortedMap::new();
        let mut earlier = Vec::new();
        let mut attributes: SortedMap<Vec<u8>, Vec<Attributes>> = SortedMap::new();
        for batch in batches.take(MAX_BATCHES) {
            let mut made = Made::default();
            // An error is ignored: what can't be read isn't reused.
            let _ = view::read(&batch.path, |entry| made.take(entry));
            let mut outputs = OutputVersions::new();
            let is_written =
                |file: &&PlacedFile| !file.content.is_unchanged() && file.content != PlacedContent::Deleted;
            for file in made.placed.values().flatten().filter(is_written) {
                outputs.extend(parents(&file.path).map(|above| (above.to_vec(), None)));
                outputs.insert((file.path.clone(), file.content.blob()));
            }
            earlier.push((batch.path.clone(), outputs));
            let mut of_batch: SortedMap<Identity, Vec<Arc<ReusedResult>>> = SortedMap::new();
            for (task, identity, result) in made.complete() {
                let later = newer.get(made.name(task.job));
                if !result.files.is_empty() || later.is_none_or(|tasks| !tasks.contains(&task.index)) {
                    of_batch.entry(identity).or_default().push(result);
                }
            }
            for (number, job) in (0..).zip(&made.jobs) {
                let job_tasks = |index| TaskId { job: JobId(number), index };
                let tasks = made.identities.range(job_tasks(0)..=job_tasks(u32::MAX));
                newer.entry(job.name.clone()).or_default().extend(tasks.map(|(task, _)| task.index));
            }
            for ((_, path), left) in made.attributes {
                attributes.entry(path).or_default().push(left);
            }
            // For each identity the newest batch counts.
            of_batch.into_iter().for_each(|(identity, files)| {
                known.entry(identity).or_insert(files);
            });
        }
        let root = root.to_owned();
        let taken = SortedMap::new();
        let run = SortedSet::new();
        let is_resumed = false;
        Self(Some(Arc::new(Mutex::new(Inner {
            root,
            known,
            taken,
            batches: earlier,
            attributes,
            count: 0,
            run,
            is_resumed,
        }))))
    }

    /// From now on counts all jobs as run, since an earlier titan may have run tasks of any in this batch.
    pub fn resumed(self) -> Self {
        if let Some(inner) = &self.0 {
            lock(inner).is_resumed = true;
        }
        self
    }

    /// Prepares for the batch in `directory`, and gives its snapshot the aliases under which earlier batches knew it.
    pub fn start(&self, batch: &Batch, directory: &Path, snapshot: Option<&mut Snapshot>) {
        let Some(mut inner) = self.0.as_deref().map(lock) else { return };
        if let Some(snapshot) = snapshot {
            inner.batches.iter().for_each(|(earlier, outputs)| snapshot.add_aliases(batch, earlier, outputs));
        }
        inner.batches.push((directory.to_owned(), OutputVersions::new()));
    }

    /// True if a task needn't run, since an earlier one of the same identity has left files that are still there. Otherwise the task runs.
    /// `follows`: jobs that the task waits for without being given their files.
    pub fn take(&self, task: TaskId, identities: &[BlobId], follows: &[JobId]) -> bool {
        let Some(mut inner) = self.0.as_deref().map(lock) else { return false };
        let Some(files) = identities.iter().find_map(|identity| inner.find(Identity::of(*identity), follows)) else {
            inner.run.insert(task.job);
            return false;
        };
        inner.taken.insert(task, files);
        inner.count += 1;
        true
    }

    /// Returns the files that stand for the result of a task that wasn't run. They are returned once.
    pub fn files_of(&self, task: TaskId) -> Option<ReusedResult> {
        lock(self.0.as_ref()?).taken.remove(&task)
    }

    /// Returns how many tasks weren't run.
    pub fn count(&self) -> u64 {
        self.0.as_ref().map_or(0, |inner| lock(inner).count)
    }
}

impl Inner {
    fn find(&mut self, identity: Identity, follows: &[JobId]) -> Option<ReusedResult> {
        if follows.iter().any(|job| self.is_resumed || self.run.contains(job)) {
            return None;
        }
        let result = self.known.get_mut(&identity)?.pop()?;
        let files = result.files.iter().map(|file| self.locate(file)).collect::<Option<_>>()?;
        Some(ReusedResult { files, remarks: result.remarks.clone() })
    }

    /// Returns `None` if a file is neither in place nor can be restored.
    fn locate(&self, reused: &ReusedFile) -> Option<ReusedFile> {
        let path = self.root.join(path_of(&reused.file.path));
        let is_in_place = match reused.file.content {
            PlacedContent::File(blob) | PlacedContent::UnchangedInput(blob) => {
                return self.locate_file(reused, blob, path);
            }
            PlacedContent::Symlink(blob) | PlacedContent::UnchangedSymlink(blob) => {
                content_at(&path).is_ok_and(|now| now == PlacedContent::Symlink(blob))
            }
            PlacedContent::Link => path.is_symlink(),
            PlacedContent::Folder | PlacedContent::UnchangedDirectory => path.is_dir() || folder_of(&path) == path,
            PlacedContent::Deleted => true,
        };
        is_in_place.then(|| reused.clone())
    }

    fn locate_file(
        &self,
        ReusedFile { file, attributes, .. }: &ReusedFile,
        blob: BlobId,
        path: PathBuf,
    ) -> Option<ReusedFile> {
        let content = hash_of(&path).ok()?;
        let now = listing::attributes(&path.metadata().ok()?);
        let of_tasks = self.attributes.get(&file.path).map_or(&[][..], Vec::as_slice);
        let mut attributes = attributes.filter(|_| !path.is_symlink()).unwrap_or(now);
        attributes.mode &= !*UMASK | now.mode;
        // The user's `chmod` or `touch` stays.
        if of_tasks.iter().all(|it| it.mode != now.mode) {
            attributes.mode = now.mode;
        }
        if content == blob && of_tasks.iter().all(|it| it.mtime_ns != now.mtime_ns) {
            attributes.mtime_ns = now.mtime_ns;
        }
        let is_output = || self.batches.iter().any(|(_, it)| it.contains(&(file.path.clone(), Some(content))));
        let stored = if content == blob {
            (attributes != now).then_some(path)
        } else if is_output() && !path.is_symlink() {
            let mut copies = self.batches.iter().map(|(batch, _)| VersionStore::of_batch(batch).path(blob));
            Some(copies.find(|copy| hash_of(copy).is_ok_and(|stored| stored == blob))?)
        } else {
            return None;
        };
        Some(ReusedFile { file: file.clone(), attributes: Some(attributes), stored })
    }
}

/// Tasks of one batch, and the files that they have made.
#[derive(Default)]
struct Made {
    jobs: Vec<JobName>,
    identities: SortedMap<TaskId, Identity>,
    completed: SortedMap<TaskId, bool>,
    placed: SortedMap<TaskId, Vec<PlacedFile>>,
    attributes: SortedMap<(TaskId, Vec<u8>), Attributes>,
    remarks: SortedMap<TaskId, Vec<(Vec<u8>, Remark)>>,
    /// Tasks whose files are not all at their paths.
    misplaced: SortedSet<TaskId>,
}

impl Made {
    fn take(&mut self, entry: Entry) {
        match entry {
            Entry::Began { jobs, .. } => self.jobs = jobs,
            Entry::Identified { task, identity } => drop(self.identities.insert(task, identity)),
            Entry::Placed { task, files } => self.placed.entry(task).or_default().extend(files),
            Entry::Manager { record: Record::Kept(kept), .. } => drop(self.placed.remove(&kept.task)),
            Entry::Manager { record: Record::Ended { end, .. }, .. } => {
                self.completed.insert(end.task, end.state == Lifecycle::Completed);
            }
            Entry::Reopened { task } => {
                self.completed.remove(&task);
                self.placed.remove(&task);
            }
            Entry::Output(OutputNote { task, path, kind: NoteKind::Attributes(attributes) }) => {
                self.attributes.insert((task, path), attributes);
            }
            Entry::Output(OutputNote {
                task,
                path,
                kind: NoteKind::Remark(remark @ (Remark::Deleted | Remark::NotWritten | Remark::Collection)),
            }) => {
                self.remarks.entry(task).or_default().push((path, remark));
            }
            Entry::Output(note) if !matches!(note.kind, NoteKind::Remark(_)) => drop(self.misplaced.insert(note.task)),
            Entry::Downloaded { .. }
            | Entry::Manager { .. }
            | Entry::Taken { .. }
            | Entry::Told { .. }
            | Entry::Ended { .. }
            | Entry::Jobs(_)
            | Entry::Output(_)
            | Entry::Changed { .. }
            | Entry::CancelRequested
            | Entry::HostAdded(_)
            | Entry::ServiceFiles { .. }
            | Entry::Aside { .. } => {}
        }
    }

    fn files(&self, task: TaskId) -> impl Iterator<Item = ReusedFile> {
        self.placed.get(&task).into_iter().flatten().map(move |file| {
            let attributes = self.attributes.get(&(task, file.path.clone())).copied();
            ReusedFile { file: file.clone(), attributes, stored: None }
        })
    }

    fn name(&self, job: JobId) -> &str {
        self.jobs.get(job.0 as usize).map_or("", |job| &job.name)
    }

    /// Returns the tasks that are COMPLETED with all others of their group, each with its identity and the files that the group has left.
    fn complete(&self) -> Vec<(TaskId, Identity, Arc<ReusedResult>)> {
        let group = |job: JobId| self.jobs.get(job.0 as usize).map_or(1, |job| job.group.max(1));
        let mut complete = Vec::new();
        let mut groups: SortedMap<(JobId, u32), Vec<TaskId>> = SortedMap::new();
        for task in self.identities.keys() {
            groups.entry((task.job, task.index / group(task.job))).or_default().push(*task);
        }
        for ((job, _), tasks) in groups {
            let is_completed =
                |task: &TaskId| self.completed.get(task) == Some(&true) && !self.misplaced.contains(task);
            if tasks.len() as u32 == group(job) && tasks.iter().all(is_completed) {
                let files = tasks.iter().flat_map(|task| self.files(*task)).collect();
                let remarks = tasks.iter().filter_map(|task| self.remarks.get(task)).flatten().cloned().collect();
                let result = Arc::new(ReusedResult { files, remarks });
                complete.extend(tasks.iter().map(|task| (*task, self.identities[task], Arc::clone(&result))));
            }
        }
        complete
    }
}
