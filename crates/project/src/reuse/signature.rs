//! What a task is recognized by, and why no earlier result may match it.

use std::collections::BTreeSet;

use titan_manager::journal::{TaskFingerprint, TaskIdentity};
use titan_proto::files::BlobId;
use titan_proto::id::JobId;
use titan_spec::paths::printable_path;

use crate::files::contents::InputListing;
use crate::files::provenance::UndeclaredFile;

/// Maximum number of undeclared files that an earlier task is assumed to have created.
const MAX_CREATED_FILES: usize = 64;

#[derive(Debug, Clone)]
pub struct TaskSignature {
    /// The task's own identity, followed by equivalent ones. Each matches only a task that ran at or after the paired
    /// time, in Unix milliseconds.
    pub(super) identities: Vec<(BlobId, u64)>,
    pub fingerprint: TaskFingerprint,
    /// The jobs whose outputs the task receives. The identity covers all that the task gets from them.
    pub producers: BTreeSet<JobId>,
    pub(super) has_shared_inputs: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RerunReason {
    #[error("it has no earlier result")]
    NoResult,
    #[error("it did not complete last time")]
    Unsuccessful,
    #[error("its command has changed")]
    Command,
    #[error("its environment variables or services have changed")]
    Environment,
    #[error("its input files have changed")]
    Files,
    #[error("the project or its shared inputs have changed")]
    SharedInputs,
    #[error("its output {} is missing or has changed", printable_path(.0))]
    Output(Vec<u8>),
    #[error("it waits for '{0}', whose effects are newer")]
    Predecessor(String),
    #[error("it is a service, or uses one that has state or inputs")]
    Service,
}

impl TaskSignature {
    /// Creates the signature of a task that reads no files.
    pub fn new(identity: BlobId, fingerprint: TaskFingerprint, producers: BTreeSet<JobId>) -> Self {
        Self { identities: vec![(identity, 0)], fingerprint, producers, has_shared_inputs: false }
    }

    pub fn identity(&self) -> TaskIdentity {
        TaskIdentity::from_sha256(self.identities[0].0)
    }

    /// Mixes the hash of the task's Python environment into the identity.
    pub fn add_python_environment(&mut self, hash: BlobId) {
        for (identity, _) in &mut self.identities {
            *identity = BlobId::of_parts([*identity, hash]);
        }
    }

    /// Mixes the inputs into the identity, and adds an equivalent identity for each alias of the shared inputs.
    pub fn add_inputs(&mut self, shared: Option<&InputListing>, own: &InputListing) {
        let own_identity = (!own.entries.is_empty()).then_some(own.identity);
        let (definition, _) = self.identities[0];
        let combine = |shared_identity| {
            (BlobId::of_parts([shared_identity, own_identity, Some(definition)].into_iter().flatten()), 0)
        };
        let aliases = shared.iter().flat_map(|listing| &listing.identity_aliases).copied().map(Some);
        self.identities = [shared.map(|listing| listing.identity)].into_iter().chain(aliases).map(combine).collect();
        self.fingerprint.files ^= own_identity.map_or(0, short_hash) as u32;
        self.producers.extend(&own.producers);
        self.has_shared_inputs = shared.is_some();
    }

    /// Mixes undeclared files into the identities.
    ///
    /// A script also names the files that it creates, as in `cp a b`. An earlier task that lacked the newest files is
    /// therefore equivalent, if they have not changed since it finished.
    pub fn add_undeclared_files(&mut self, files: &BTreeSet<UndeclaredFile>) {
        // Unlike a hash of the list, a sum does not depend on the order in which the files were changed.
        let summand = |file: &UndeclaredFile| u128::from_le_bytes(TaskIdentity::from_sha256(file.hash).0);
        let mut sum = files.iter().map(summand).fold(0, u128::wrapping_add);
        self.fingerprint.files ^= sum as u32;
        let mut sums = vec![(sum, 0)];
        let last_change_ms = files.last().and_then(|file| file.changed_at_ms).unwrap_or(0);
        for file in files.iter().rev().take(MAX_CREATED_FILES).filter(|file| file.changed_at_ms.is_some()) {
            sum = sum.wrapping_sub(summand(file));
            sums.push((sum, last_change_ms));
        }
        let combine = |identity: BlobId, sum: u128| {
            if sum == 0 { identity } else { BlobId::of_parts([&identity.0[..], &sum.to_le_bytes()]) }
        };
        let with_sum = |(sum, not_before_ms)| {
            self.identities.iter().map(move |(identity, _)| (combine(*identity, sum), not_before_ms))
        };
        self.identities = sums.into_iter().flat_map(with_sum).collect();
    }
}

/// Truncates a hash for a [`TaskFingerprint`].
pub fn short_hash(hash: BlobId) -> u64 {
    u64::from_le_bytes(*hash.0.first_chunk().expect("a hash has at least 8 bytes"))
}
