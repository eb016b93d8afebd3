//! Takes the copies of a workspace's inputs from the [spare copies](crate::files::spare_copies), and returns them there.

use std::collections::HashSet;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_blobs::parallel::map_chunks;
use titan_fs::as_path;
use titan_proto::files::FileEntry;

use super::{TaskWorkspace, WorkspaceChanges};
use crate::files::materialize::MaterializeError;
use crate::files::spare_copies::{ContentKey, PlacedInput};
use crate::files::stamp::stamp_of;

impl TaskWorkspace {
    /// Creates the shared inputs at `indices`, in parallel if there are many.
    pub(super) fn copy_shared_files(
        &mut self,
        indices: &[usize],
        store_dirs: &[PathBuf],
    ) -> Result<(), MaterializeError> {
        let place = |index: &usize| self.spares.place(&self.path, &self.shared_inputs[*index], store_dirs);
        let chunks = map_chunks(indices, indices.len(), |chunk| chunk.iter().map(place).collect::<Result<Vec<_>, _>>());
        let chunks = chunks.into_iter().collect::<Result<Vec<_>, _>>()?;
        for (&index, placed) in indices.iter().zip(chunks.into_iter().flatten()) {
            self.shared_stamps[index] = Some(stamp_of(&placed.metadata));
            if !placed.repeated_copy_time.is_zero() {
                self.repeated_copies.push((self.shared_inputs[index].path.clone(), placed.repeated_copy_time));
            }
        }
        Ok(())
    }

    pub(super) fn place_task_input(
        &mut self,
        entry: &FileEntry,
        store_dirs: &[PathBuf],
    ) -> Result<Metadata, MaterializeError> {
        let PlacedInput { metadata, key, repeated_copy_time } = self.spares.place(&self.path, entry, store_dirs)?;
        match key {
            Some(key) => self.content_keys.insert(entry.path.clone(), key),
            None => self.content_keys.remove(&entry.path),
        };
        if !repeated_copy_time.is_zero() {
            self.repeated_copies.push((entry.path.clone(), repeated_copy_time));
        }
        Ok(metadata)
    }

    /// Returns the time spent on copies of inputs that another task has read too and that this one has left unchanged,
    /// and the path of the slowest of them.
    pub(crate) fn take_avoidable_copies(&mut self, changes: &WorkspaceChanges) -> Option<(Vec<u8>, Duration)> {
        let mut copies = std::mem::take(&mut self.repeated_copies);
        let changed_paths = changed_paths(changes);
        copies.retain(|(path, _)| !changed_paths.contains(&path[..]));
        let total_time = copies.iter().map(|(_, time)| *time).sum();
        copies.into_iter().max_by_key(|(_, time)| *time).map(|(path, _)| (path, total_time))
    }

    /// Turns the unchanged inputs of a task that has exited into spare copies in `scratch_dir`.
    pub(crate) fn spare_task_inputs(&mut self, changes: &WorkspaceChanges, scratch_dir: &Path) {
        let changed_paths = changed_paths(changes);
        for (path, key) in std::mem::take(&mut self.content_keys) {
            if let Some((_, stamp)) = self.task_inputs.get(&path)
                && !changed_paths.contains(&path[..])
            {
                self.spares.keep(key, &self.path.join(as_path(&path)), *stamp, scratch_dir);
            }
        }
    }

    /// Turns the shared inputs of an idle workspace into spare copies beside it, before it is deleted.
    pub(in crate::files) fn spare_shared_inputs(&self) {
        for (entry, stamp) in self.shared_inputs.iter().zip(&self.shared_stamps) {
            if let (Some(key @ ContentKey::Blob(_)), Some(stamp)) = (ContentKey::of(entry), stamp) {
                self.spares.keep(key, &self.path.join(as_path(&entry.path)), *stamp, titan_fs::parent_dir(&self.path));
            }
        }
    }
}

fn changed_paths(changes: &WorkspaceChanges) -> HashSet<&[u8]> {
    changes.invalidated_inputs.iter().map(|input| &input.path[..]).collect()
}
