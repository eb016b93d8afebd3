//! Adds single results to a snapshot that was taken without them.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use kernels::PreviewPatch;
use titan_config::Error;
use titan_proto::id::AttemptId;
use titan_store::history::{AttemptRecord, OutputExtent};
use titan_store::spool::retained_output;

use super::{SnapshotUpdater, query_error};
use crate::client::replicas::{QueryOutcome, ResultHandler};
use crate::result_query::{OutputCursor, OutputQuery, ResultMessage, ResultQuery};

/// The subdirectory of a snapshot for the stdout and stderr that were asked for.
const OUTPUTS_DIR: &str = "outputs";

/// The results of a snapshot that its own copy of the log lacks.
pub(super) struct LoadedResults {
    outputs_dir: PathBuf,
    outputs: BTreeMap<AttemptId, LoadedOutput>,
}

struct LoadedOutput {
    extent: OutputExtent,
    cursor: OutputCursor,
    /// The length of the log up to which the output is complete. It is `u64::MAX` once the attempt has its result.
    record_count: u64,
}

impl LoadedResults {
    pub(super) fn new(snapshot_dir: &Path) -> Self {
        Self { outputs_dir: snapshot_dir.join(OUTPUTS_DIR), outputs: BTreeMap::new() }
    }

    /// Returns the query for what is missing of an attempt's output, if anything.
    fn prepare_query(
        &mut self,
        attempt: AttemptId,
        extent: OutputExtent,
        record_count: u64,
    ) -> io::Result<Option<OutputQuery>> {
        if !self.outputs.get(&attempt).is_some_and(|loaded| loaded.extent.covers(extent)) {
            retained_output::remove(&self.outputs_dir, attempt)?;
            self.outputs.insert(attempt, LoadedOutput { extent, cursor: OutputCursor::default(), record_count: 0 });
        }
        let loaded = &self.outputs[&attempt];
        let tail_bytes = (loaded.extent != OutputExtent::Whole).then(|| loaded.extent.max_bytes());
        Ok((loaded.record_count < record_count).then_some(OutputQuery { attempt, cursor: loaded.cursor, tail_bytes }))
    }

    fn store_output(&mut self, message: ResultMessage) -> io::Result<()> {
        if let ResultMessage::Output { attempt, records, cursor } = message
            && let Some(loaded) = self.outputs.get_mut(&attempt)
        {
            if !records.is_empty() {
                retained_output::open_for_appending(&self.outputs_dir, attempt)?.write_all(&records)?;
            }
            loaded.cursor = cursor;
        }
        Ok(())
    }
}

impl SnapshotUpdater {
    /// Returns the directories that hold results and output, with the most complete one first.
    pub fn result_dirs(&self) -> Vec<&Path> {
        vec![&self.results.outputs_dir, &self.snapshot.path]
    }

    /// Downloads the stdout and stderr of attempts into [`Self::result_dirs`], as far as they are not there yet.
    /// Returns `false` if the batch is no longer on its hosts.
    pub async fn load_outputs(&mut self, attempts: &[(&AttemptRecord, OutputExtent)]) -> Result<bool, Error> {
        let result = self.query_outputs(attempts).await;
        Ok(self.client.unless_downloaded(result)?.is_some())
    }

    async fn query_outputs(&mut self, attempts: &[(&AttemptRecord, OutputExtent)]) -> Result<(), Error> {
        while let Some(record_count) = self.queried_record_count() {
            let mut queries = BTreeMap::new();
            for (attempt, extent) in attempts {
                let Some(id) = attempt.id else { continue };
                queries.extend(self.results.prepare_query(id, *extent, record_count)?.map(|query| (id, query)));
            }
            if queries.is_empty() {
                break;
            }
            let query = ResultQuery::Outputs(queries.into_values().collect());
            let mut store_output = |message| self.results.store_output(message);
            let outcome = self.replicas.read_results(record_count, query, &mut store_output).await;
            if outcome.map_err(|error| query_error(&error))? == QueryOutcome::Answered {
                for (attempt, _) in attempts {
                    if let Some(loaded) = attempt.id.and_then(|id| self.results.outputs.get_mut(&id)) {
                        loaded.record_count = if attempt.has_result { u64::MAX } else { record_count };
                    }
                }
                break;
            }
        }
        Ok(())
    }

    /// Downloads the preview patches of a kernel's tasks, each given by its index and the attempt that completed it.
    /// The results of the tasks that are missing from the answer may be in [`Self::result_dirs`].
    pub async fn load_previews(
        &mut self,
        tasks: &[(u32, AttemptId)],
        max_size: (u32, u32),
    ) -> Result<BTreeMap<u32, Option<PreviewPatch>>, Error> {
        let mut patches = BTreeMap::new();
        while let Some(record_count) = self.queried_record_count() {
            let tasks: Vec<_> = tasks.iter().copied().filter(|(index, _)| !patches.contains_key(index)).collect();
            if tasks.is_empty() {
                break;
            }
            let add_patch: ResultHandler<'_> = &mut |message| {
                if let ResultMessage::Preview { task_index, patch } = message {
                    patches.insert(task_index, patch.and_then(|patch| patch.unpack(max_size)));
                }
                Ok(())
            };
            let query = ResultQuery::Previews { tasks, max_size };
            let outcome = self.replicas.read_results(record_count, query, add_patch).await;
            if outcome.map_err(|error| query_error(&error))? == QueryOutcome::Answered {
                break;
            }
        }
        Ok(patches)
    }

    /// Returns the length of the log that the snapshot has seen, or `None` if all results up to there are local.
    fn queried_record_count(&self) -> Option<u64> {
        let log_copy = self.log_copy.as_ref()?;
        log_copy.has_skipped_results.then_some(log_copy.assembler.next_position)
    }
}
