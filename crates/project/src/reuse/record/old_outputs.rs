//! Finds the [`OldOutputs`] of a batch in the record of its batch file.

use std::collections::{BTreeMap, BTreeSet};

use titan_config::paths::resolve_path;
use titan_proto::files::{LocalPath, LocalPattern, PatternSet};
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, EditedOutput, OldOutput, OldOutputs};
use titan_spec::paths::path_to_bytes;

use super::Record;
use crate::files::contents::content_at;
use crate::files::listing::mtime_ns;

impl Record {
    /// Returns `true` if a task has created a file or directory that `glob` matches.
    pub fn has_created_match(&self, glob: &LocalPattern) -> bool {
        let files = self.written.iter().filter(|(_, file)| file.was_created).map(|(path, _)| path);
        files.chain(&self.created_dirs).any(|path| glob.expands_to(path))
    }

    /// Returns the old outputs in the project. `edits` are the outputs of this record that have other contents now.
    pub fn old_outputs(&self, batch: &Batch, edits: &[EditedOutput]) -> OldOutputs {
        if self.written.is_empty() && self.created_dirs.is_empty() {
            return OldOutputs::default();
        }
        let jobs = || (0..).map(JobId).zip(&batch.jobs);
        let ids: BTreeMap<&str, JobId> = jobs().map(|(id, job)| (job.name.as_str(), id)).collect();
        let mut updates: Vec<(JobId, PatternSet)> = jobs().map(|(id, job)| (id, job.previewed_updates())).collect();
        updates.retain(|(_, patterns)| !patterns.is_empty());
        let find_updater = |path: &LocalPath, writer: Option<JobId>| {
            let known_updater = updates.iter().find(|(_, patterns)| patterns.covers(path)).map(|(job, _)| *job);
            known_updater.or(writer.filter(|job| batch.jobs[job.0 as usize].updates_unknown_rows()))
        };
        let edited_paths: BTreeSet<&LocalPath> = edits.iter().map(|edit| &edit.path).collect();
        let mut outputs: BTreeMap<&[u8], OldOutput> = BTreeMap::new();
        for (path, file) in self.written.iter().filter(|(path, file)| file.was_created && !edited_paths.contains(path))
        {
            let writer = ids.get(file.job.as_str()).copied();
            let local_path = resolve_path(&batch.root, path);
            let Ok(metadata) = local_path.symlink_metadata() else { continue };
            // A symlink that no task wrote is the user's, even if a task wrote through it.
            let is_written_symlink = || {
                metadata.is_symlink()
                    && content_at(&local_path).is_ok_and(|link| link.blob().is_some_and(|blob| file.has_version(blob)))
            };
            let accumulates = writer.is_some_and(|job| batch.jobs[job.0 as usize].accumulates);
            if !accumulates && (metadata.is_file() || is_written_symlink()) {
                let mtime_ns = metadata.is_file().then(|| mtime_ns(&metadata));
                outputs.insert(
                    path,
                    OldOutput { path: path.clone(), mtime_ns, writer, updater: find_updater(path, writer) },
                );
            }
        }
        // The contents of a directory precede it.
        for dir in self.created_dirs.iter().rev() {
            let local_path = resolve_path(&batch.root, dir);
            let Ok(entries) = local_path.read_dir() else { continue };
            let contents: Option<Vec<&OldOutput>> = entries
                .map(|entry| outputs.get(&dir.join(path_to_bytes(entry.ok()?.file_name().as_ref()))[..]))
                .collect();
            if let Some(contents) = contents
                && !local_path.is_symlink()
            {
                let writer = contents.first().and_then(|old| old.writer);
                let updater = contents.iter().filter_map(|old| old.updater).chain(find_updater(dir, None)).min();
                outputs.insert(dir, OldOutput { path: dir.clone(), mtime_ns: None, writer, updater });
            }
        }
        OldOutputs(outputs.into_values().collect())
    }
}
