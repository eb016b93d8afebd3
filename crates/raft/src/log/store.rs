//! Writes the log, and presents it to raft-rs.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use titan_wal::Writer;

use super::format::{Change, FORMAT, MAX_INLINE_BYTES, Owner, Part};
use super::index::Location;
use super::{Log, OVERHEAD_BYTES};
use crate::Config;

/// Memory for the latest entries, from which followers that keep up are served.
const MAX_CACHE_BYTES: usize = 8 << 20;

/// The writing end of a [`Log`]. After an error it must be dropped and opened again.
pub(crate) struct Store {
    log: Arc<Log>,
    voters: Vec<u64>,
    writer: Writer,
    data_bytes: u64,
    /// The commit index that this store last wrote.
    written_commit: u64,
    has_synced_since_tick: bool,
    /// A suffix of the log.
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    /// raft-rs panics on a failed read, so the error is kept here instead.
    read_error: Cell<Option<io::Error>>,
}

impl Store {
    /// Cuts the files of a loaded log back to their last synced state.
    pub(crate) fn open(log: Arc<Log>, config: &Config) -> io::Result<Self> {
        let files = log.files();
        let index = log.index();
        let log_bytes = index.log_bytes;
        let data_bytes = index.data_bytes;
        drop(index);
        // The log is cut first, so that it never refers to missing data.
        let mut writer = Writer::open(files.log.clone(), FORMAT, log_bytes)?;
        if files.data.size()? > data_bytes {
            files.data.truncate(data_bytes)?;
        }
        if log_bytes == 0 {
            writer.append(&Change::Owner(Owner::of(config)).encode());
            let log_bytes = writer.sync()?;
            log.index().log_bytes = log_bytes;
        }
        Ok(Self {
            log,
            voters: config.replicas.iter().map(|&id| id.into()).collect(),
            writer,
            data_bytes,
            written_commit: 0,
            has_synced_since_tick: false,
            cache: VecDeque::new(),
            cache_bytes: 0,
            read_error: Cell::new(None),
        })
    }

    /// Makes the hard state and consecutive entries durable. The entries replace any from their first index on.
    pub(crate) fn persist(&mut self, hard_state: &HardState, entries: Vec<Entry>) -> io::Result<()> {
        let &HardState { term, vote, commit, .. } = hard_state;
        let index = self.log.index();
        let has_new_vote = (index.term, index.vote) != (term, vote);
        let synced_data_bytes = index.data_bytes;
        drop(index);
        if has_new_vote {
            self.writer.append(&Change::Vote { term, vote }.encode());
        }
        let locations = entries.iter().map(|entry| self.append_entry(entry)).collect::<io::Result<Vec<_>>>()?;
        self.append_commit(commit);
        // The frames are still in memory, so none can reach the disk before its data.
        if self.data_bytes > synced_data_bytes {
            self.log.files().data.sync()?;
        }
        let log_bytes = self.writer.sync()?;
        self.has_synced_since_tick = true;

        let mut index = self.log.index();
        index.term = term;
        index.vote = vote;
        index.log_bytes = log_bytes;
        index.data_bytes = self.data_bytes;
        if let Some(first) = entries.first() {
            index.entries.truncate(first.index as usize - 1);
            index.entries.extend(locations);
        }
        drop(index);
        self.cache(entries);
        Ok(())
    }

    /// Call on each tick. Writes a commit index that no batch has carried, without a sync: losing it is harmless.
    pub(crate) fn write_commit_if_idle(&mut self) -> io::Result<()> {
        if !std::mem::take(&mut self.has_synced_since_tick) {
            let committed = self.log.index().committed;
            self.append_commit(committed);
        }
        self.writer.flush()
    }

    /// Fails if a read for raft-rs has failed.
    pub(crate) fn take_read_error(&self) -> io::Result<()> {
        self.read_error.take().map_or(Ok(()), Err)
    }

    fn append_commit(&mut self, index: u64) {
        if index > self.written_commit {
            self.writer.append(&Change::Commit { index }.encode());
            self.written_commit = index;
        }
    }

    fn append_entry(&mut self, entry: &Entry) -> io::Result<Location> {
        let header = self.store_part(&entry.context)?;
        let body = self.store_part(&entry.data)?;
        let change = Change::Entry { index: entry.index, term: entry.term, header: header.clone(), body: body.clone() };
        let offset = self.writer.written();
        Ok(Location::new(entry.term, offset, self.writer.append(&change.encode()), &header, &body))
    }

    fn store_part(&mut self, bytes: &Bytes) -> io::Result<Part> {
        if bytes.len() <= MAX_INLINE_BYTES {
            return Ok(Part::Inline(bytes.clone()));
        }
        self.log.files().data.append(bytes)?;
        let offset = self.data_bytes;
        self.data_bytes += bytes.len() as u64;
        Ok(Part::External { offset, length: bytes.len() as u32, crc: crc32fast::hash(bytes) })
    }

    fn cache(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            while let Some(replaced) = self.cache.pop_back_if(|cached| cached.index >= entry.index) {
                self.cache_bytes -= weight_bytes(&replaced);
            }
            self.cache_bytes += weight_bytes(&entry);
            self.cache.push_back(entry);
        }
        while let Some(evicted) = self.cache.pop_front_if(|_| self.cache_bytes > MAX_CACHE_BYTES) {
            self.cache_bytes -= weight_bytes(&evicted);
        }
    }

    fn read_entries(&self, low: u64, high: u64, max_bytes: u64) -> io::Result<Vec<Entry>> {
        let cost = |entry: &Location| entry.frame_bytes + entry.external_header_bytes + entry.external_body_bytes;
        let locations = self.log.index().select(low - 1, high - 1, max_bytes, cost);
        if let Some(skipped) = self.cache.front().and_then(|first| low.checked_sub(first.index)) {
            return Ok(self.cache.range(skipped as usize..).take(locations.len()).cloned().collect());
        }
        let mut entries = Vec::with_capacity(locations.len());
        for ((stored, location), index) in self.log.read(&locations)?.into_iter().zip(&locations).zip(low..) {
            let data = stored.body()?;
            entries.push(Entry { index, term: location.term, context: stored.header, data, ..Entry::default() });
        }
        Ok(entries)
    }
}

fn weight_bytes(entry: &Entry) -> usize {
    OVERHEAD_BYTES + entry.context.len() + entry.data.len()
}

impl raft::Storage for Store {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let index = self.log.index();
        let hard_state =
            HardState { term: index.term, vote: index.vote, commit: index.committed, ..Default::default() };
        Ok(RaftState::new(hard_state, ConfState { voters: self.voters.clone(), ..Default::default() }))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        // Only reads for replication may be asynchronous. The others look for membership changes, of which there are
        // none, or hand out committed entries, of which only the last index is used. So they need no content.
        if !context.can_async() {
            return Ok(vec![Entry { index: high - 1, term: self.term(high - 1)?, ..Entry::default() }]);
        }
        self.read_entries(low, high, max_size.into().unwrap_or(u64::MAX)).map_err(|error| {
            self.read_error.set(Some(error));
            StorageError::LogTemporarilyUnavailable.into()
        })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.log.index().term_of(index).ok_or_else(|| StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.index().entries.len() as u64)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        // The log is never compacted, so no follower needs one.
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}
