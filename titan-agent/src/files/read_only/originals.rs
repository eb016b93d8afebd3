//! Keeps tasks from reading a user's file that an earlier task may have damaged, because its symlink led there.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use titan_platform::sync::lock;

use crate::files::materialize::MaterializeError;
use crate::files::stamp::{MetadataStamp, stamp_of};

#[derive(Debug)]
struct OriginalState {
    /// The version that the readers have started with.
    stamp: MetadataStamp,
    reader_count: usize,
    /// The version that has appeared while the file had readers.
    suspect_stamp: Option<MetadataStamp>,
}

/// The user's files that tasks are reading, or that have changed while tasks did.
#[derive(Debug, Default, Clone)]
pub(super) struct Originals(Arc<Mutex<HashMap<PathBuf, OriginalState>>>);

/// Stands for a task that reads one of the user's files, until it is dropped.
#[derive(Debug)]
pub(super) struct OriginalReader {
    originals: Originals,
    path: PathBuf,
}

impl Originals {
    /// Fails if the version `stamp` has appeared while a task was reading the file.
    pub(super) fn add_reader(&self, path: PathBuf, stamp: MetadataStamp) -> Result<OriginalReader, MaterializeError> {
        let mut states = lock(&self.0);
        let state = states.entry(path.clone()).or_insert(OriginalState { stamp, reader_count: 0, suspect_stamp: None });
        if state.suspect_stamp == Some(stamp) || (state.reader_count > 0 && state.stamp != stamp) {
            return Err(MaterializeError::OriginalChanged { original: path });
        }
        *state = OriginalState { stamp, reader_count: state.reader_count + 1, suspect_stamp: None };
        Ok(OriginalReader { originals: self.clone(), path })
    }
}

impl Drop for OriginalReader {
    fn drop(&mut self) {
        let current_stamp = self.path.metadata().ok().map(|metadata| stamp_of(&metadata));
        let mut states = lock(&self.originals.0);
        let Some(state) = states.get_mut(&self.path) else { return };
        state.reader_count -= 1;
        if current_stamp != Some(state.stamp) {
            state.suspect_stamp = current_stamp;
        }
        if state.reader_count == 0 && state.suspect_stamp.is_none() {
            states.remove(&self.path);
        }
    }
}
