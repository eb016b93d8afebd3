//! Computes the identities that batch formats up to 5 store instead of signatures. This code is frozen with them.

use std::path::Path;

use titan_manager::journal::TaskIdentity;
use titan_proto::files::BlobId;
use titan_spec::paths::path_to_bytes;

use crate::files::contents::InputListing;
use crate::reads::named::NamedFiles;

/// Maximum number of named files that a task is assumed to have created.
const MAX_CREATED_FILES: usize = 64;

#[derive(Debug, Clone)]
pub(super) struct LegacySignature {
    definition: BlobId,
    has_listings: bool,
    own_inputs: Option<BlobId>,
}

impl LegacySignature {
    pub(super) fn new(definition: BlobId) -> Self {
        Self { definition, has_listings: false, own_inputs: None }
    }

    pub(super) fn add_environment(&mut self, hash: BlobId) {
        self.definition = BlobId::of_parts([self.definition, hash]);
    }

    pub(super) fn add_inputs(&mut self, own: &InputListing) {
        self.has_listings = true;
        self.own_inputs = (!own.digests.is_empty()).then_some(own.identity);
    }

    /// Returns the identities that an equal task would have had with these shared inputs. Each matches only a task that
    /// ran at or after the paired time, in Unix milliseconds.
    pub(super) fn identities(
        &self,
        shared: Option<BlobId>,
        named: &NamedFiles,
        root: &Path,
    ) -> Vec<(TaskIdentity, u64)> {
        let inputs = [shared, self.own_inputs, Some(self.definition)].into_iter().flatten();
        let base = if self.has_listings { BlobId::of_parts(inputs) } else { self.definition };
        let summand = |hash: BlobId| u128::from_le_bytes(TaskIdentity::from_sha256(hash).0);
        let mut sum = 0_u128;
        let mut not_before_ms = 0;
        let mut literal_files = Vec::new();
        for (path, file) in &named.0 {
            let path = path.as_path();
            // The identity covers only the files in the project. The others must be older than the result.
            if path.is_absolute() || path.starts_with("..") {
                not_before_ms = not_before_ms.max(file.changed_at_ms);
                continue;
            }
            let value = summand(BlobId::of_parts([&file.content.0[..], path_to_bytes(&root.join(path))]));
            sum = sum.wrapping_add(value);
            literal_files.extend(file.is_literal.then_some((file.changed_at_ms, value)));
        }
        let mut sums = vec![(sum, not_before_ms)];
        // The identity is from the task's start, so it lacks the files that the task has created, as in `cp a b`.
        literal_files.sort_unstable();
        for (changed_at_ms, value) in literal_files.into_iter().rev().take(MAX_CREATED_FILES) {
            sum = sum.wrapping_sub(value);
            not_before_ms = not_before_ms.max(changed_at_ms);
            sums.push((sum, not_before_ms));
        }
        let combine = |sum: u128| if sum == 0 { base } else { BlobId::of_parts([&base.0[..], &sum.to_le_bytes()]) };
        sums.into_iter().map(|(sum, time_ms)| (TaskIdentity::from_sha256(combine(sum)), time_ms)).collect()
    }
}
