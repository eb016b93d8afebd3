//! Assembles one blob from front to back: from what an interrupted download has left, from the chunks of an earlier
//! version, and from the data that the sender returns.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use titan_proto::files::{BlobRequestKind, MAX_SIGNATURE_RANGE_BYTES};

use crate::delta::{Basis, Signature};
use crate::partial::PartialBlob;

/// Length of the first range whose signature is requested. It is short, so that data starts to flow early.
const FIRST_SIGNATURE_RANGE_BYTES: u64 = 1 << 20;
/// Maximum distance by which the plan runs ahead of the written bytes.
const MAX_PLANNED_AHEAD_BYTES: u64 = 16 << 20;
/// For each byte that the basis seems to lack, this many more of its bytes are searched. The work for a basis that has
/// nothing in common with the blob thus stays proportional to the transfer.
const SEARCHED_BYTES_PER_MISSING_BYTE: u64 = 4;
/// If missing data arrives faster than this, the search costs more time than it can save.
const MAX_DELTA_BYTES_PER_S: f64 = 25e6;
/// Number of bytes that must have arrived before their rate is trusted.
const MIN_RATE_SAMPLE_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(super) enum AssemblyError {
    /// The blob cannot be written.
    Write(io::Error),
    /// The basis cannot be read.
    Basis,
    /// The sender's reply does not fit the request.
    InvalidReply,
}

#[derive(Debug)]
pub(super) struct BlobAssembly {
    pub(super) partial: PartialBlob,
    size_bytes: u64,
    /// Whether some bytes come from this machine's disk, which may therefore be the cause of a wrong hash.
    pub(super) has_local_data: bool,
    /// The source of every byte before this offset has been chosen.
    planned_bytes: u64,
    /// The ranges that the sender has yet to be asked for.
    missing_ranges: VecDeque<Range<u64>>,
    /// The chunks to copy once the bytes before them are written: the offset in the blob, and the range in the basis.
    copies: VecDeque<(u64, Range<u64>)>,
    basis: Option<Basis>,
    search: Option<DeltaSearch>,
}

/// The state of the search for chunks in the basis.
#[derive(Debug)]
struct DeltaSearch {
    is_awaiting_signature: bool,
    missing_bytes: u64,
    received_bytes: u64,
    started_at: Instant,
    indexing_time: Duration,
}

impl DeltaSearch {
    fn is_link_faster_than_search(&self) -> bool {
        let transfer_time = self.started_at.elapsed().saturating_sub(self.indexing_time);
        self.received_bytes >= MIN_RATE_SAMPLE_BYTES
            && self.received_bytes as f64 > MAX_DELTA_BYTES_PER_S * transfer_time.as_secs_f64()
    }
}

impl BlobAssembly {
    pub(super) fn new(partial: PartialBlob, size_bytes: u64, basis: Option<Basis>) -> Self {
        let search = basis.is_some().then(|| DeltaSearch {
            is_awaiting_signature: false,
            missing_bytes: 0,
            received_bytes: 0,
            started_at: Instant::now(),
            indexing_time: Duration::ZERO,
        });
        Self {
            size_bytes,
            has_local_data: partial.written_bytes() > 0,
            planned_bytes: partial.written_bytes(),
            partial,
            missing_ranges: VecDeque::new(),
            copies: VecDeque::new(),
            basis,
            search,
        }
    }

    pub(super) fn remaining_bytes(&self) -> u64 {
        self.size_bytes - self.partial.written_bytes()
    }

    /// Returns true if there is more to request, now or after the next reply.
    pub(super) fn has_more_requests(&self) -> bool {
        self.planned_bytes < self.size_bytes || !self.missing_ranges.is_empty()
    }

    /// Returns what to request next, or `None` if that depends on a reply. A signature is requested before the data of
    /// the preceding range, so that the link does not wait for it.
    pub(super) fn next_request(&mut self, max_data_bytes: u64) -> Option<(BlobRequestKind, Range<u64>)> {
        let unplanned = self.planned_bytes..self.size_bytes;
        match &mut self.search {
            _ if unplanned.is_empty() => {}
            None => {
                self.planned_bytes = unplanned.end;
                self.add_missing_range(unplanned);
            }
            Some(search) => {
                let is_far_ahead = unplanned.start - self.partial.written_bytes() > MAX_PLANNED_AHEAD_BYTES;
                if !search.is_awaiting_signature && !is_far_ahead {
                    search.is_awaiting_signature = true;
                    let length = unplanned.start.clamp(FIRST_SIGNATURE_RANGE_BYTES, MAX_SIGNATURE_RANGE_BYTES);
                    let end = unplanned.end.min(unplanned.start + length);
                    return Some((BlobRequestKind::Signature, unplanned.start..end));
                }
            }
        }
        let missing = self.missing_ranges.front_mut()?;
        let range = missing.start..missing.end.min(missing.start + max_data_bytes);
        missing.start = range.end;
        self.missing_ranges.pop_front_if(|missing| missing.is_empty());
        Some((BlobRequestKind::Data, range))
    }

    fn add_missing_range(&mut self, range: Range<u64>) {
        match self.missing_ranges.back_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.missing_ranges.push_back(range),
        }
    }

    /// Appends data that the sender has returned for `offset`.
    pub(super) fn on_data(&mut self, offset: u64, data: &[u8]) -> Result<(), AssemblyError> {
        if offset != self.partial.written_bytes() {
            return Err(AssemblyError::InvalidReply);
        }
        if let Some(search) = &mut self.search {
            search.received_bytes += data.len() as u64;
        }
        self.partial.write(data).map_err(AssemblyError::Write)?;
        self.copy_due_chunks()
    }

    /// Chooses the source of each chunk in `range`.
    pub(super) fn on_signature(&mut self, range: &Range<u64>, signature: &[u8]) -> Result<(), AssemblyError> {
        let signature = Signature::parse(signature, range.end - range.start, range.end == self.size_bytes);
        let (Some(signature), Some(basis), Some(search)) = (signature, &mut self.basis, &mut self.search) else {
            return Err(AssemblyError::InvalidReply);
        };
        search.is_awaiting_signature = false;
        if search.is_link_faster_than_search() {
            self.search = None;
            return Ok(());
        }
        let indexing_started_at = Instant::now();
        let deleted_bytes = basis.size_bytes.saturating_sub(self.size_bytes);
        let search_end = range.end + deleted_bytes + SEARCHED_BYTES_PER_MISSING_BYTE * search.missing_bytes;
        basis.index_up_to(search_end).map_err(|_| AssemblyError::Basis)?;
        search.indexing_time += indexing_started_at.elapsed();

        let chunks: Vec<(u64, Option<u64>)> = basis.locate(&signature).collect();
        search.missing_bytes += chunks.iter().filter(|(_, found)| found.is_none()).map(|(bytes, _)| bytes).sum::<u64>();
        for (length, basis_offset) in chunks {
            let offset = self.planned_bytes;
            self.planned_bytes += length;
            match basis_offset {
                Some(basis_offset) => self.copies.push_back((offset, basis_offset..basis_offset + length)),
                None => self.add_missing_range(offset..offset + length),
            }
        }
        self.copy_due_chunks()
    }

    fn copy_due_chunks(&mut self) -> Result<(), AssemblyError> {
        while let Some((_, range)) = self.copies.pop_front_if(|(offset, _)| *offset == self.partial.written_bytes()) {
            let chunk = self.basis.as_ref().and_then(|basis| basis.read(range).ok()).ok_or(AssemblyError::Basis)?;
            self.has_local_data = true;
            self.partial.write(&chunk).map_err(AssemblyError::Write)?;
        }
        Ok(())
    }
}
