//! The task directory of an attempt: it gets the inputs, and afterwards nothing that the task has written there is lost.

use std::fs;
use std::io::PipeReader;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use titan_collections::SortedSet;
use titan_proto::files::{EntryKind, OutputPattern, parents};
use titan_proto::message::{KeptFiles, Outcome, ToManager};

use super::attempt::Attempt;
use super::checkpoint;
use super::stop::is_stopped;
use crate::executor::AttemptEvent;
use crate::files::changes::Change;
use crate::files::kept::move_files;
use crate::files::place::PlaceError;
use crate::files::pool::{Demand, Permit, total_bytes};
use crate::files::start_marker::changes_since;
use crate::files::workspace::{Changes, Workspace};
use crate::files::{Staged, parked};
use crate::{cache, scratch};

/// A task directory in use. [`TaskDirectory::release`] must be called.
pub(super) struct TaskDirectory {
    pub(super) workspace: Workspace,
    /// The scratch directory on the same file system.
    scratch: PathBuf,
    permit: Option<Permit>,
    changes: Option<Changes>,
    /// The outputs that were sent to the manager.
    pub(super) sent: SortedSet<Vec<u8>>,
}

impl TaskDirectory {
    /// Prepares a directory with the attempt's inputs. If the disk is full, waits for other attempts to finish.
    pub(super) fn prepare(attempt: &Attempt, stopped: &PipeReader) -> Result<Self, Outcome> {
        let host = &attempt.host;
        let staged = &attempt.staged;
        let job = &attempt.job.spec;
        let parent = host.scratch.parent_for(staged.shared.is_some(), host.kept.key);
        let parent = parent.map_err(|error| PlaceError::at(b"")(error).into_outcome(&host.name))?;
        let mut demand = Demand {
            shared: staged.shared.as_ref(),
            shared_bytes: staged.shared.as_ref().map_or(0, |shared| total_bytes(shared)),
            own_bytes: total_bytes(&staged.own),
            project: job.project,
            parent,
            was_full: false,
        };
        // A service keeps its directory until the batch ends, so nothing may wait for it.
        let is_pooled = job.service.is_none() && has_copies(staged);
        let keeps_waiting = |lacks_space: bool| {
            if lacks_space {
                attempt.warn(format!(
                    "{} is nearly full: tasks wait for others to finish",
                    parent.parent().unwrap_or(parent).display()
                ));
            }
            !is_stopped(stopped)
        };
        loop {
            let cached = (is_pooled && !host.pool.has_idle(&demand)).then(|| take_parked(attempt, parent)).flatten();
            let (mut permit, idle) = match (is_pooled, cached) {
                (true, Some(cached)) => (Some(host.pool.admit()), Some(cached)),
                (true, None) => host
                    .pool
                    .acquire(&demand, keeps_waiting)
                    .map(|(permit, idle)| (Some(permit), idle))
                    .ok_or(Outcome::Cancelled)?,
                (false, _) => (None, None),
            };
            match create(attempt, parent, idle) {
                Ok(workspace) => {
                    permit.iter_mut().for_each(Permit::finish_copying);
                    return Ok(Self {
                        workspace,
                        scratch: parent.to_owned(),
                        permit,
                        changes: None,
                        sent: SortedSet::new(),
                    });
                }
                Err(error) if error.is_disk_full() && permit.as_ref().is_some_and(Permit::has_others) => {
                    demand.was_full = true;
                }
                Err(error) => return Err(error.into_outcome(&host.name)),
            }
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.workspace.path
    }

    /// Returns the directory with what the task has changed in it. The task must have exited.
    pub(super) fn scanned(&mut self) -> (&Workspace, &Changes) {
        let changes = self.changes.get_or_insert_with(|| self.workspace.scan());
        (&self.workspace, changes)
    }

    /// Removes or recycles the directory. With `keeps`, files that were not sent move to the host cache.
    pub(super) fn release(mut self, attempt: &Attempt, keeps: bool) {
        let host = &attempt.host;
        let root = self.workspace.path.clone();
        let private_parent = root.parent().unwrap_or(&root);
        if !self.workspace.has_inputs() && fs::remove_dir(&root).is_ok() && host.scratch.recycle_parent(private_parent)
        {
            return;
        }
        let _not_exiting = host.exiting.read().unwrap_or_else(PoisonError::into_inner);
        let mut changes = self.changes.take().unwrap_or_else(|| self.workspace.scan());
        let (sent, unsent): (Vec<Change>, Vec<Change>) =
            std::mem::take(&mut changes.written).into_iter().partition(|change| self.sent.contains(&change.place));
        if sent.iter().any(|change| !change.is_directory) {
            // These are the only copies until the manager has acknowledged the outcome.
            let files = sent.iter().filter(|change| !change.is_directory).map(|change| &change.place[..]);
            let _ = move_files(&root, &host.scratch.add_sent(&self.scratch, attempt.key()), files);
        }
        if keeps && let Some(kept) = self.keep(attempt, unsent) {
            attempt.reporter.report(AttemptEvent::Message(ToManager::Kept(kept)), true);
        }
        // Under its new name the directory no longer counts as a task's work.
        let is_renamed = self.workspace.rename(self.scratch.join(format!("idle-{}", attempt.id))).is_ok();
        if !host.scratch.recycle_parent(private_parent) {
            cache::remove(private_parent);
        }
        let _ = fs::remove_file(scratch::start_marker(&self.scratch, &root));
        match self.permit.take() {
            Some(permit) if is_renamed && attempt.staged.shared.is_some() && self.workspace.reset(&changes) => {
                permit.release(attempt.job.spec.project, self.workspace);
            }
            _ => cache::remove(self.path()),
        }
    }

    /// Moves these changes, and what the task has written to `..`, to the host cache.
    fn keep(&self, attempt: &Attempt, unsent: Vec<Change>) -> Option<KeptFiles> {
        let key = attempt.key();
        let keep = |root: &Path, changes| {
            attempt.host.kept.keep(key, root, changes, |text| attempt.warn(text)).unwrap_or_else(|error| {
                attempt.warn(format!("cannot keep files that were not downloaded, so they are deleted: {error}"));
                None
            })
        };
        let inside = keep(self.path(), unsent);
        let outside = scratch::collect_outside_files(&self.scratch, self.path(), key).and_then(|directory| {
            let kept = keep(&directory, changes_since(&scratch::start_marker(&self.scratch, &directory), &directory));
            cache::remove(&directory);
            kept
        });
        if outside.is_some() {
            attempt.warn(
                "files in ../ are neither downloaded nor passed on; 'titan fetch' puts them in outside/".to_owned(),
            );
        }
        let add = |one: KeptFiles, other: KeptFiles| KeptFiles {
            files: one.files + other.files,
            bytes: one.bytes + other.bytes,
            ..one
        };
        outside.into_iter().chain(inside).reduce(add)
    }
}

/// Returns false if a task starts with empty directories at most, so that every file in them is its own work.
fn has_copies(staged: &Staged) -> bool {
    staged.shared.is_some() || staged.own.iter().any(|input| input.kind != EntryKind::Folder)
}

/// Takes a copy of the job's project that an earlier batch has left in the host cache.
fn take_parked(attempt: &Attempt, parent: &Path) -> Option<Workspace> {
    parked::take(attempt.job.spec.project?, &parent.join(format!("cached-{}", attempt.id)))
}

/// Creates the task directory in its private parent.
fn create(attempt: &Attempt, scratch: &Path, idle: Option<Workspace>) -> Result<Workspace, PlaceError> {
    let path = attempt.host.scratch.task_directory(scratch, attempt.key()).map_err(PlaceError::at(b""))?;
    fill(attempt, scratch, path.clone(), idle).inspect_err(|_| path.parent().into_iter().for_each(cache::remove))
}

fn fill(attempt: &Attempt, scratch: &Path, path: PathBuf, idle: Option<Workspace>) -> Result<Workspace, PlaceError> {
    let staged = &attempt.staged;
    let cannot = PlaceError::at(b"");
    let checkpoint =
        attempt.command.checkpoint.iter().filter_map(|it| parents(&it.path).next_back().map(<[u8]>::to_vec));
    let directories: Vec<Vec<u8>> =
        attempt.command.outputs.iter().map(OutputPattern::known_folder).chain(checkpoint).collect();
    if !has_copies(staged) {
        let mut workspace = Workspace::create(path).map_err(cannot)?;
        return workspace.add(&staged.own, &directories, &[]).map(|()| workspace);
    }
    let mut workspace = match idle {
        Some(idle) => idle,
        None => Workspace::create(scratch.join(format!("new-{}", attempt.id))).map_err(&cannot)?,
    };
    let mut fill = || {
        staged.shared.iter().try_for_each(|shared| workspace.fill(shared, &staged.stores))?;
        workspace.add(&staged.own, &directories, &staged.stores)?;
        attempt.command.checkpoint.iter().try_for_each(|it| checkpoint::restore(&workspace.path, it))?;
        workspace
            .start(&scratch::start_marker(scratch, &path))
            .and_then(|()| workspace.rename(path.clone()))
            .map_err(&cannot)
    };
    match fill() {
        Ok(()) => Ok(workspace),
        Err(error) => {
            cache::remove(&workspace.path);
            Err(error)
        }
    }
}
