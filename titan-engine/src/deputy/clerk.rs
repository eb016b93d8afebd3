//! Has the record of the titan that runs the batch settled by the deputies. If they follow another titan now, this one ends at once, without
//! a word to any agent.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Mutex;
use std::sync::mpsc::Receiver;

use titan_manager::journal::Entry;
use titan_proto::id::AttemptId;

use super::record::{Record, result_of};
use super::words::{FromActing, encode};
use crate::faults::lock;
use crate::state::copies::Copies;
use crate::state::spool::{Spool, StoredResult};

/// Bytes of a result in one record.
const PART_BYTES: usize = 256 << 10;
/// Bytes of records that are settled together.
const GROUP_BYTES: usize = 4 << 20;
/// Most entries that are settled together.
const MAX_ENTRIES: usize = 200;

#[derive(Debug)]
pub(super) struct Clerk {
    spool: Spool,
    /// Number of bytes of each unfinished result that are settled.
    settled_bytes: Mutex<BTreeMap<AttemptId, u64>>,
    /// Hears when the records that were sent last are settled. Whoever holds the lock may send some.
    settled: Mutex<Receiver<()>>,
}

impl Clerk {
    /// `settled_bytes` is what is known of results that earlier titans have begun to receive.
    pub(super) fn new(spool: Spool, settled_bytes: BTreeMap<AttemptId, u64>, settled: Receiver<()>) -> Self {
        Self { spool, settled_bytes: Mutex::new(settled_bytes), settled: Mutex::new(settled) }
    }

    /// Has the rest of a result settled.
    fn bring(&self, attempt: AttemptId, result: io::Result<Option<StoredResult>>) {
        let Ok(Some(mut result)) = result else { return };
        let mut at = lock(&self.settled_bytes).get(&attempt).copied().unwrap_or(0);
        if result.skip_to(at).is_err() {
            return;
        }
        let (mut group, mut grouped) = (Vec::new(), 0);
        loop {
            let mut bytes = Vec::new();
            let read = io::Read::read_to_end(&mut io::Read::take(&mut result, PART_BYTES as u64), &mut bytes);
            let length = read.unwrap_or(0);
            if length > 0 {
                group.push(Record::Part { attempt, at, bytes }.encode());
                (at, grouped) = (at + length as u64, grouped + length);
            }
            if length == 0 || grouped >= GROUP_BYTES {
                self.settle(std::mem::take(&mut group));
                grouped = 0;
            }
            if length == 0 {
                lock(&self.settled_bytes).insert(attempt, at);
                return;
            }
        }
    }

    fn settle(&self, records: Vec<Vec<u8>>) {
        if records.is_empty() {
            return;
        }
        let settled = lock(&self.settled);
        say(&FromActing::Settle(records));
        if settled.recv().is_err() {
            gone();
        }
    }
}

/// Tells the deputy something.
pub(super) fn say(message: &FromActing) {
    let said = encode(message).and_then(|bytes| {
        let mut stdout = io::stdout().lock();
        stdout.write_all(&bytes)?;
        stdout.flush()
    });
    if said.is_err() {
        gone();
    }
}

/// Ends this process, since the deputy has ended or follows another titan.
pub(super) fn gone() -> ! {
    std::process::exit(1)
}

impl Copies for Clerk {
    fn note(&self, entries: &[Entry]) {
        for (task, attempt) in entries.iter().filter_map(result_of) {
            self.bring(attempt, self.spool.open(task));
        }
        entries.chunks(MAX_ENTRIES).for_each(|part| self.settle(Record::of_entries(part)));
    }

    fn arrived(&self, attempt: AttemptId) {
        // Waiting for the others takes a moment, in which this thread has nothing else to do.
        tokio::task::block_in_place(|| self.bring(attempt, self.spool.open_part(attempt)));
    }
}
