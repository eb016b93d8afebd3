//! The task directory of an attempt: it gets the inputs, and afterwards nothing that the task has written there is lost.

use std::fs;
use std::io::PipeReader;
use std::path::Path;
use std::sync::PoisonError;

use titan_collections::SortedSet;
use titan_proto::files::{OutputPattern, parents};
use titan_proto::message::{Outcome, ToManager};

use super::run::is_stopped;
use super::{Attempt, AttemptNews, checkpoint, scratch};
use crate::cache;
use crate::files::changes::Change;
use crate::files::kept::move_files;
use crate::files::parked;
use crate::files::place::PlaceError;
use crate::files::pool::{Demand, Permit, total_bytes};
use crate::files::workspace::{Changes, Workspace};

/// A task directory in use. [`TaskDirectory::release`] must be called.
pub(super) struct TaskDirectory {
    pub(super) workspace: Workspace,
    permit: Option<Permit>,
    changes: Option<Changes>,
    /// The outputs that were sent to the manager.
    pub(super) sent: SortedSet<Vec<u8>>,
}

impl TaskDirectory {
    /// Prepares a directory with the attempt's inputs. If the disk is full, waits for other attempts to finish.
    pub(super) fn prepare(attempt: &Attempt, stopped: &PipeReader) -> Result<Self, Outcome> {
        let (here, staged, job) = (&attempt.here, &attempt.staged, &attempt.job.spec);
        let parent = here.scratch.parent_for(staged.shared.is_some(), here.kept.key);
        let parent = parent.map_err(|error| PlaceError::at(b"")(error).into_outcome(&here.host))?;
        let mut demand = Demand {
            shared: staged.shared.as_ref(),
            shared_bytes: staged.shared.as_ref().map_or(0, |shared| total_bytes(shared)),
            own_bytes: total_bytes(&staged.own),
            project: job.project,
            parent,
            was_full: false,
        };
        // A service keeps its directory until the batch ends, so nothing may wait for it.
        let is_pooled = job.service.is_none() && (staged.shared.is_some() || !staged.own.is_empty());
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
            let cached = (is_pooled && !here.pool.has_idle(&demand)).then(|| take_parked(attempt, parent)).flatten();
            let (mut permit, idle) = match (is_pooled, cached) {
                (true, Some(cached)) => (Some(here.pool.admit()), Some(cached)),
                (true, None) => here
                    .pool
                    .acquire(&demand, keeps_waiting)
                    .map(|(permit, idle)| (Some(permit), idle))
                    .ok_or(Outcome::Cancelled)?,
                (false, _) => (None, None),
            };
            match fill(attempt, parent, idle) {
                Ok(workspace) => {
                    permit.iter_mut().for_each(Permit::finish_copying);
                    return Ok(Self { workspace, permit, changes: None, sent: SortedSet::new() });
                }
                Err(error) if error.is_disk_full() && permit.as_ref().is_some_and(Permit::has_others) => {
                    demand.was_full = true;
                }
                Err(error) => return Err(error.into_outcome(&here.host)),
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
        let here = &attempt.here;
        if !self.workspace.has_inputs() && fs::remove_dir(self.path()).is_ok() {
            return;
        }
        let _not_exiting = here.exiting.read().unwrap_or_else(PoisonError::into_inner);
        let (root, mut changes) =
            (self.workspace.path.clone(), self.changes.take().unwrap_or_else(|| self.workspace.scan()));
        let (sent, unsent): (Vec<Change>, Vec<Change>) =
            std::mem::take(&mut changes.written).into_iter().partition(|change| self.sent.contains(&change.place));
        if sent.iter().any(|change| !change.is_directory) {
            // These are the only copies until the manager has acknowledged the outcome.
            let files = sent.iter().filter(|change| !change.is_directory).map(|change| &change.place[..]);
            let _ = move_files(&root, &here.scratch.add_sent(&root, attempt.task, attempt.id), files);
        }
        let unsent = if keeps { unsent } else { Vec::new() };
        match here.kept.keep((attempt.task, attempt.id), &root, unsent, |text| attempt.warn(text)) {
            Ok(kept) => {
                kept.into_iter()
                    .for_each(|kept| attempt.teller.tell(AttemptNews::Message(ToManager::Kept(kept)), true));
            }
            Err(error) => {
                attempt.warn(format!("cannot keep files that were not downloaded, so they are deleted: {error}"));
            }
        }
        let parent = root.parent().filter(|_| keeps && attempt.staged.shared.is_some());
        if let Some(name) = parent.and_then(|parent| scratch::claim_outside_files(parent, attempt.task, attempt.id)) {
            attempt.warn(format!(
                "tasks wrote ../{name}, outside their directories; get it with 'titan fetch' after the batch"
            ));
        }
        // Under its new name the directory no longer counts as a task's work.
        let is_renamed = self.workspace.rename(root.with_file_name(format!("idle-{}", attempt.id))).is_ok();
        let _ = fs::remove_file(scratch::start_marker(&root));
        match self.permit.take() {
            Some(permit) if is_renamed && attempt.staged.shared.is_some() && self.workspace.reset(&changes) => {
                permit.release(attempt.job.spec.project, self.workspace);
            }
            _ => cache::remove(self.path()),
        }
    }
}

/// Takes a copy of the job's project that an earlier batch has left in the host cache.
fn take_parked(attempt: &Attempt, parent: &Path) -> Option<Workspace> {
    parked::take(attempt.job.spec.project?, &parent.join(format!("cached-{}", attempt.id)))
}

fn fill(attempt: &Attempt, parent: &Path, idle: Option<Workspace>) -> Result<Workspace, PlaceError> {
    let (staged, cannot) = (&attempt.staged, PlaceError::at(b""));
    let path = scratch::task_directory(parent, attempt.task, attempt.id);
    let checkpoint =
        attempt.command.checkpoint.iter().filter_map(|it| parents(&it.path).next_back().map(<[u8]>::to_vec));
    let directories: Vec<Vec<u8>> =
        attempt.command.outputs.iter().map(OutputPattern::known_folder).chain(checkpoint).collect();
    if staged.shared.is_none() && staged.own.is_empty() {
        let mut workspace = Workspace::create(path).map_err(cannot)?;
        return workspace.add(&[], &directories, &[]).map(|()| workspace);
    }
    let mut workspace = match idle {
        Some(idle) => idle,
        None => Workspace::create(parent.join(format!("new-{}", attempt.id))).map_err(&cannot)?,
    };
    let mut fill = || {
        staged.shared.iter().try_for_each(|shared| workspace.fill(shared, &staged.stores))?;
        workspace.add(&staged.own, &directories, &staged.stores)?;
        attempt.command.checkpoint.iter().try_for_each(|it| checkpoint::restore(&workspace.path, it))?;
        workspace.start(&scratch::start_marker(&path)).and_then(|()| workspace.rename(path.clone())).map_err(&cannot)
    };
    match fill() {
        Ok(()) => Ok(workspace),
        Err(error) => {
            cache::remove(&workspace.path);
            Err(error)
        }
    }
}
