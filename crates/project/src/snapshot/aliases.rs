//! Recognizes a project that differs from that of an earlier batch only by its outputs, so that `--reuse` treats them as one.

use std::path::Path;

use titan_collections::SortedSet;
use titan_manager::journal::PlacedContent;
use titan_proto::files::BlobId;
use titan_spec::batch::Batch;
use titan_store::hash::symlink_content;

use super::{File, Kind, MANIFEST, Set, Snapshot, read_checked};

/// Paths that a batch has written, with the hash of each version. A directory has none.
pub(crate) type OutputVersions = SortedSet<(Vec<u8>, Option<BlobId>)>;

impl Snapshot {
    /// Compares the synced projects with those of the batch in the directory `earlier`.
    pub(crate) fn add_aliases(&mut self, batch: &Batch, earlier: &Path, outputs: &OutputVersions) {
        let Some(before) = read_checked::<Self>(&earlier.join(MANIFEST)) else { return };
        for set in self.sets.iter_mut().filter(|set| batch.jobs[set.jobs[0].0 as usize].sync.is_some()) {
            let same = before.sets.iter().filter(|old| set.differs_only_by(old, outputs));
            let aliases: Vec<BlobId> =
                same.map(|old| before.listing(old.jobs[0], &batch.root, earlier, true).identity).collect();
            set.aliases.extend(aliases);
        }
    }
}

impl Set {
    fn file(&self, place: &[u8]) -> Option<&File> {
        self.files.binary_search_by(|file| file.place[..].cmp(place)).ok().map(|index| &self.files[index])
    }

    fn differs_only_by(&self, old: &Self, outputs: &OutputVersions) -> bool {
        let state = |file: &File| (content(file), file.mode & 0o111);
        let is_unchanged = |file: &File| old.file(&file.place).map(state) == Some(state(file));
        let is_output = |file: &File| outputs.contains(&(file.place.clone(), content(file).blob()));
        // The task of an output that is missing runs again in any case.
        let was_output =
            |file: &File| outputs.range((file.place.clone(), None)..).next().is_some_and(|it| it.0 == file.place);
        self.files.iter().all(|file| is_unchanged(file) || is_output(file))
            && old.files.iter().all(|file| self.file(&file.place).is_some() || was_output(file))
    }
}

fn content(file: &File) -> PlacedContent {
    match &file.kind {
        Kind::File { blob, .. } => PlacedContent::File(*blob),
        Kind::Link { target } => symlink_content(target),
        Kind::Directory | Kind::ImpliedDirectory => PlacedContent::Folder,
    }
}
