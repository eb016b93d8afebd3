//! What a task is recognized by.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use titan_manager::journal::{SignaturePart, StoredSignature, WorkdirKind};
use titan_proto::codec;
use titan_proto::files::{BlobId, parent_dirs};
use titan_proto::id::JobId;
use titan_spec::batch::file_lists::InputLists;
use titan_spec::paths::{DeclaredInput, InputKind, path_from_bytes};

use super::legacy::LegacySignature;
use crate::environment::EnvironmentHashes;
use crate::files::TaskFiles;
use crate::files::contents::InputListing;
use crate::files::digest::{FileDigest, is_in_python_cache, short_hash};
use crate::files::part_list::part_list;
use crate::reads::named::NamedFiles;
use crate::reads::{Place, ResolvedReads};

#[derive(Debug, Clone)]
pub struct TaskSignature {
    pub(super) key: u64,
    parts: BTreeMap<SignaturePart, u64>,
    pub(super) workdir: WorkdirKind,
    /// The identity of the listing of the job's shared inputs.
    pub(super) shared_inputs: Option<BlobId>,
    pub named_files: Arc<NamedFiles>,
    /// The jobs whose outputs the task receives. The parts cover all that the task gets from them.
    pub producers: BTreeSet<JobId>,
    pub(super) legacy: LegacySignature,
}

impl TaskSignature {
    /// Creates a signature without parts. `legacy_definition` is the hash by which batch format 5 knows the task.
    pub fn new(key: BlobId, workdir: WorkdirKind, producers: BTreeSet<JobId>, legacy_definition: BlobId) -> Self {
        Self {
            key: short_hash(key),
            parts: BTreeMap::new(),
            workdir,
            shared_inputs: None,
            named_files: Arc::default(),
            producers,
            legacy: LegacySignature::new(legacy_definition),
        }
    }

    /// Adds a part. If it exists already, both hashes count.
    pub fn add(&mut self, part: SignaturePart, hash: BlobId) {
        self.add_value(part, short_hash(hash));
    }

    fn add_value(&mut self, part: SignaturePart, value: u64) {
        let combine = |first: &mut u64| *first = short_hash(BlobId::of_parts([*first, value].map(u64::to_le_bytes)));
        self.parts.entry(part).and_modify(combine).or_insert(value);
    }

    pub(crate) fn add_environment(&mut self, hashes: EnvironmentHashes) {
        for (part, hash) in
            [(SignaturePart::PythonEnvironment, hashes.python), (SignaturePart::CondaEnvironment, hashes.conda)]
        {
            if let Some(hash) = hash {
                self.add(part, hash);
                self.legacy.add_environment(hash);
            }
        }
    }

    /// Adds the files that are sent to the task.
    pub(crate) fn add_listings(&mut self, shared: Option<&InputListing>, own: &InputListing, files: &TaskFiles) {
        let wants_python_cache = files.inputs().any(|input| is_in_python_cache(input.pattern.text()));
        // A task changes the files that it appends to, so it would never be reused if they counted.
        let appended_paths: Vec<_> =
            files.inputs().filter(|input| input.kind == InputKind::Appended).map(DeclaredInput::task_path).collect();
        let is_counted = |path: &[u8]| {
            let is_appended =
                appended_paths.iter().any(|appended| appended.as_path().starts_with(path_from_bytes(path)));
            !is_appended && (wants_python_cache || !is_in_python_cache(path))
        };
        let counted = || own.digests.iter().filter(|(path, _)| is_counted(path));
        // A task reports the directories around its outputs only in some runs, so only empty directories count.
        let parents: BTreeSet<&[u8]> = counted().flat_map(|(path, _)| parent_dirs(path)).collect();
        for (path, digest) in counted() {
            if *digest != FileDigest::Directory || !parents.contains(&path[..]) {
                self.add_value(SignaturePart::File(path.clone()), digest.to_part());
            }
        }
        self.shared_inputs = shared.map(|listing| listing.identity);
        self.legacy.add_inputs(own);
    }

    /// Adds the paths for `{inputs}`, whose order may change although the files do not.
    pub(crate) fn add_input_lists(&mut self, lists: &InputLists) {
        if !lists.is_empty() {
            self.add(SignaturePart::InputOrder, BlobId::of(codec::encode_large(lists).unwrap_or_default()));
        }
    }

    /// Adds what the listings do not show: the jobs that the files come from, and the files that the task reads in place.
    pub(crate) fn add_reads(&mut self, resolved: &ResolvedReads) {
        for (place, file) in &resolved.files {
            let is_sent = matches!(place, Place::Own(_) | Place::Chunk);
            if let Some(version) = file.source.version().filter(|version| is_sent && !version.content.is_unchanged()) {
                self.producers.insert(version.task.job);
            }
        }
        self.named_files = Arc::clone(&resolved.named_files);
    }

    pub fn to_stored(&self) -> StoredSignature {
        let parts = part_list(self.parts.iter().map(|(part, value)| (part.clone(), *value)));
        StoredSignature { key: self.key, parts, shared_inputs: self.shared_inputs, workdir: self.workdir }
    }
}
