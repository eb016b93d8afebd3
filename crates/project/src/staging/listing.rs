//! Builds the listing of the files that are sent for one task alone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use titan_blobs::database::is_database;
use titan_config::paths::resolve_path;
use titan_manager::journal::CommittedContent;
use titan_proto::files::{LocalPath, TaskPath};
use titan_spec::paths::printable_path;

use crate::files::contents::{InputHasher, InputListing};
use crate::files::digest::FileDigest;
use crate::files::implied_dirs::{ImpliedDirectories, is_occupied};
use crate::files::listing::InputFile;
use crate::files::version_file::{input_file_for_version, is_edited, removal_entry};
use crate::files::{InputError, OutputVersion, TaskFiles, companions};
use crate::reads::{Place, ResolvedFile, ResolvedReads, Source};

use super::Purpose;

pub(super) struct ListingBuilder<'a> {
    root: &'a Path,
    hasher: InputHasher,
    /// The predecessors' versions, and the entries that remove shared files, by the task path that each occupies.
    overlay: BTreeMap<TaskPath, InputFile>,
    project_files: Vec<InputFile>,
    implied_dirs: ImpliedDirectories,
    absent_digests: Vec<(Vec<u8>, FileDigest)>,
    /// The paths of the entries that remove the journals of replaced databases.
    journal_removals: BTreeSet<TaskPath>,
}

impl<'a> ListingBuilder<'a> {
    pub(super) fn new(root: &'a Path, hasher: &InputHasher, task_files: &TaskFiles) -> Self {
        Self {
            root,
            hasher: hasher.for_task(),
            overlay: BTreeMap::new(),
            project_files: Vec::new(),
            implied_dirs: ImpliedDirectories::for_outputs(&task_files.outputs),
            absent_digests: Vec::new(),
            journal_removals: BTreeSet::new(),
        }
    }

    /// Uses blocking I/O. Fails if a version has been edited, unless `accepts_edit` selects it.
    pub(super) fn build(
        mut self,
        resolved: &ResolvedReads,
        purpose: Purpose<'_>,
        accepts_edit: &dyn Fn(&Place, &OutputVersion) -> bool,
    ) -> Result<InputListing, InputError> {
        let mut inherited_paths: BTreeSet<&[u8]> = BTreeSet::new();
        for (place, ResolvedFile { local_path, source }) in &resolved.files {
            if let (Place::Own(task_path), Some(_)) = (place, source.version()) {
                inherited_paths.insert(task_path);
            }
            match (place, source) {
                (Place::Own(task_path), Source::Absent(version)) if matches!(purpose, Purpose::Signature) => {
                    let mode = version.attributes.map_or(0, |attributes| attributes.mode);
                    self.absent_digests.push((task_path.to_vec(), FileDigest::new(version.content, mode)));
                }
                (Place::Own(task_path), Source::Produced(version) | Source::Absent(version)) => {
                    let file = input_file_for_version(task_path, self.root, local_path, version, &self.hasher)?;
                    if !accepts_edit(place, version) {
                        self.require_unedited(&file.local_path, local_path, version)?;
                    }
                    self.add_version(file, local_path, version);
                }
                (Place::Chunk | Place::Stdin | Place::Named(_), Source::Produced(version))
                    if matches!(purpose, Purpose::Attempt(_)) && !accepts_edit(place, version) =>
                {
                    self.require_unedited(&resolve_path(self.root, local_path), local_path, version)?;
                }
                (Place::Own(task_path), Source::Project(Some(file))) if !self.overlay.contains_key(task_path) => {
                    self.implied_dirs.add_parents(task_path, &file.local_path);
                    self.project_files.push(file.clone());
                }
                (Place::Shared(task_path), Source::Hidden) => {
                    self.overlay.entry(task_path.clone()).or_insert_with(|| removal_entry(task_path));
                }
                (Place::Own(_), Source::Project(_) | Source::Hidden)
                | (Place::Shared(_) | Place::Chunk | Place::Stdin | Place::Named(_), _) => {}
            }
        }
        let mut files = self.project_files;
        files.extend(self.overlay.into_values());
        // The identities of batch formats up to 5 depend on whether a task has a listing.
        if files.is_empty() && self.absent_digests.is_empty() && self.implied_dirs.is_empty() {
            return Ok(Default::default());
        }
        files.sort_by(|a, b| a.task_path.cmp(&b.task_path));
        let is_inherited = |task_path: &[u8]| inherited_paths.contains(task_path);
        let mut listing = self.hasher.build_listing(files, purpose.is_local(), &is_inherited)?;
        // These follow from the content of the database.
        listing.digests.retain(|(path, _)| !self.journal_removals.contains(&path[..]));
        listing.digests.extend(self.absent_digests);
        listing.implied_directories =
            self.implied_dirs.into_entries(self.root, |task_path| is_occupied(task_path, &listing.entries));
        Ok(listing)
    }

    fn require_unedited(&self, file: &Path, path: &LocalPath, version: &OutputVersion) -> Result<(), InputError> {
        if is_edited(file, path, version, &self.hasher)? {
            return Err(InputError::EditedOutput(printable_path(path)));
        }
        Ok(())
    }

    fn add_version(&mut self, file: InputFile, path: &LocalPath, version: &OutputVersion) {
        let task_path = &file.task_path;
        if let CommittedContent::File(_) = version.content {
            // The shared inputs may contain journal files of an older version of this database, such as `a.db-wal`,
            // which would corrupt the new version. Remove them. The new version's own journal files sort after the
            // database, so they replace their removal entries.
            if is_database(&file.local_path) {
                for journal in companions::journal_paths(task_path) {
                    let removal = removal_entry(&journal);
                    self.journal_removals.insert(removal.task_path.clone());
                    self.overlay.insert(TaskPath::new(journal), removal);
                }
            }
        }
        if version.content != CommittedContent::Deleted {
            self.implied_dirs.add_parents(task_path, path.as_path());
        }
        self.overlay.insert(task_path.clone(), file);
    }
}
