//! The directories that a task gets only because its inputs and outputs are in them.
//!
//! They have the modes of the local ones, so that a task's `chmod` starts from the same permissions as in a local run.

use std::fs::Metadata;
use std::path::{Path, PathBuf};

use titan_collections::SortedMap;
use titan_config::paths::at;
use titan_proto::files::{Entry, EntryKind, parents};
use titan_spec::paths::{Output, path_of};

use super::listing::Local;

/// The local path of each directory, by its path in the task directory.
#[derive(Debug, Clone, Default)]
pub struct ImpliedDirectories(SortedMap<Vec<u8>, PathBuf>);

impl ImpliedDirectories {
    pub fn above_outputs(outputs: &[Output]) -> Self {
        let mut directories = Self::default();
        for output in outputs {
            let known = output.pattern.known_folder();
            for place in parents(&known).chain([&known[..]]).filter(|place| !place.is_empty()) {
                directories.0.insert(place.to_vec(), output.target(place));
            }
        }
        directories
    }

    /// Adds the directories above an input, as far as they have the same names as those above its local path.
    pub(crate) fn add_above(&mut self, place: &[u8], local: &Path) {
        for (place, local) in parents(place).rev().zip(local.ancestors().skip(1)) {
            if self.0.contains_key(place) || path_of(place).file_name() != local.file_name() {
                break;
            }
            self.0.insert(place.to_vec(), local.to_owned());
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn local_paths(&self, root: &Path) -> impl Iterator<Item = PathBuf> {
        self.0.values().map(|path| at(root, path))
    }

    /// Describes the directories that exist, unless the inputs provide them. A task can always write to them.
    pub(crate) fn describe(self, root: &Path, is_provided: impl Fn(&[u8]) -> bool) -> Vec<Entry> {
        let describe = |(place, path): (Vec<u8>, PathBuf)| {
            let metadata = at(root, &path).metadata().ok().filter(Metadata::is_dir)?;
            let Local { place, mode, mtime_ns, .. } = Local::new(place, path, &metadata).ok()??;
            Some(Entry { place, mode: mode & 0o777 | 0o700, mtime_ns, kind: EntryKind::Folder })
        };
        self.0.into_iter().filter(|(place, _)| !is_provided(place)).filter_map(describe).collect()
    }
}

/// Returns true if a path is among `inputs`, which are sorted by path, or is behind a symlink among them.
pub(crate) fn is_provided(place: &[u8], inputs: &[Entry]) -> bool {
    let find = |place: &[u8]| inputs.binary_search_by(|entry| entry.place[..].cmp(place)).ok();
    find(place).is_some() || parents(place).filter_map(find).any(|index| inputs[index].kind != EntryKind::Folder)
}
