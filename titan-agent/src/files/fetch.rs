//! Fetches missing contents from the manager, in the order in which attempts need them and never more than a bound at once. A
//! content that can't be had fails the attempts that need it, and nothing else.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use titan_collections::{SortedMap, SortedSet};
use titan_proto::command::{STDIN_CHUNK, VERSION_STORE};
use titan_proto::files::{BlobId, Content, Entry, EntryKind, FileSet, MAX_PIECE_BYTES, is_inside};
use titan_proto::id::AttemptId;
use titan_proto::message::Outcome;

use super::blobs::{Incoming, Store};
use super::messages::{Order, Staged, Told};
use super::place::{PlaceError, path};
use crate::{cache, room};

/// Most bytes that are asked for and haven't come.
const MAX_ASKED_BYTES: u64 = 16 << 20;
/// Most pieces that are asked for and haven't come.
const MAX_ASKED: usize = 256;
/// Time per content for which a set is not checked again. A check is needed only because users may delete the cache.
const CHECK_INTERVAL_PER_BLOB: Duration = Duration::from_millis(1);

/// State of the files and contents that attempts need.
#[derive(Default)]
pub struct Fetcher {
    host: String,
    /// Folders for contents that weren't tried yet, the best first.
    places: VecDeque<PathBuf>,
    max_bytes: u64,
    /// Stores that were opened when they were needed. The last one takes new contents.
    stores: Vec<Store>,
    /// Reasons why the other folders take no contents.
    problems: Vec<String>,
    sets: SortedMap<FileSet, Set>,
    /// Sets of the attempts that aren't over.
    attempts: SortedMap<AttemptId, Vec<FileSet>>,
    /// Attempts that wait for contents.
    waiting: SortedSet<AttemptId>,
    /// Contents that are being fetched, for each set that lacks some.
    missing: SortedMap<FileSet, SortedSet<BlobId>>,
    /// Number of sets that need a content. A job's set needs its contents until the agent exits.
    users: SortedMap<BlobId, u32>,
    downloads: SortedMap<BlobId, Download>,
    /// Contents that weren't asked for completely yet.
    queue: VecDeque<BlobId>,
    /// Pieces that were asked for, by stream.
    asked: SortedMap<u64, Asked>,
    asked_bytes: u64,
    next_stream: u64,
    /// News that wasn't passed on yet.
    told: Vec<Told>,
}

/// A set of entries. Its contents are listed once, as the entries come, since many attempts may need the set.
#[derive(Debug, Default)]
struct Set {
    entries: Arc<Vec<Entry>>,
    /// Contents that have to be fetched, with their lengths.
    contents: SortedMap<BlobId, u64>,
    /// Reason why no task may have this set.
    problem: Option<String>,
    /// True if its contents are counted in [`Fetcher::users`].
    is_used: bool,
    /// When the stores were last searched for its contents.
    checked_at: Option<Instant>,
}

#[derive(Debug)]
struct Download {
    /// The first stream that can be for this download. Pieces of an earlier one of the same content may still come on those before.
    first_stream: u64,
    bytes: u64,
    /// Offset up to which the content was asked for.
    asked: u64,
    /// File for the content, opened when its first piece is asked for.
    incoming: Option<Incoming>,
    received: u64,
}

#[derive(Debug)]
struct Asked {
    blob: BlobId,
    bytes: u64,
    received: u64,
}

impl Fetcher {
    /// Makes a fetcher that keeps at most `max_bytes` in each of these folders.
    pub fn new(host: String, places: Vec<PathBuf>, max_bytes: u64) -> Self {
        Self { host, places: places.into(), max_bytes, ..Self::default() }
    }

    /// Carries out an order, and returns what comes of it.
    pub fn handle(&mut self, order: Order) -> Vec<Told> {
        match order {
            Order::Files { set, entries } => self.sets.entry(set).or_default().extend(entries),
            Order::Stage { attempt, sets } => self.stage(attempt, sets),
            Order::Bytes { stream, data } => self.on_bytes(stream, &data),
            Order::Piece { stream, failure } => self.on_piece(stream, failure),
            Order::Release { attempt } => self.release(attempt),
            Order::Delete(path) => cache::remove(&path),
        }
        self.ask();
        std::mem::take(&mut self.told)
    }

    fn stage(&mut self, attempt: AttemptId, sets: Vec<FileSet>) {
        let problem = self.sets_of(&sets).find_map(|set| set.problem.clone());
        if let Some(problem) = problem {
            // The attempt uses nothing, so it has nothing to release.
            self.sets.remove(&FileSet::Attempt(attempt));
            return self.fail(attempt, Outcome::failed(problem));
        }
        let requested = sets.iter().try_for_each(|set| self.request_missing(*set));
        self.attempts.insert(attempt, sets);
        match requested {
            Ok(()) => self.report_if_staged(attempt),
            Err(outcome) => self.fail(attempt, outcome),
        }
    }

    /// Queues the downloads that a set needs. The time that this takes per attempt does not grow with a job's set.
    fn request_missing(&mut self, id: FileSet) -> Result<(), Outcome> {
        let is_checked = |set: &Set| {
            set.checked_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL_PER_BLOB * set.contents.len() as u32)
        };
        if self.missing.contains_key(&id)
            || self.sets.get(&id).is_none_or(|set| set.contents.is_empty() || is_checked(set))
        {
            return Ok(());
        }
        if self.stores.is_empty() && !self.open_next() {
            return Err(self.cannot_keep());
        }
        let set = self.sets.get_mut(&id).expect("it was looked up above");
        if !std::mem::replace(&mut set.is_used, true) {
            set.contents.keys().for_each(|blob| *self.users.entry(*blob).or_default() += 1);
        }
        for (&blob, &bytes) in &set.contents {
            match self.downloads.entry(blob) {
                titan_collections::Entry::Vacant(_) if self.stores.iter_mut().any(|store| store.has(blob, bytes)) => {
                    continue;
                }
                titan_collections::Entry::Vacant(free) => {
                    free.insert(Download::new(self.next_stream, bytes));
                    self.queue.push_back(blob);
                }
                titan_collections::Entry::Occupied(_) => {}
            }
            self.missing.entry(id).or_default().insert(blob);
        }
        set.checked_at = Some(Instant::now());
        Ok(())
    }

    fn sets_of<'a>(&'a self, sets: &'a [FileSet]) -> impl Iterator<Item = &'a Set> {
        sets.iter().filter_map(|set| self.sets.get(set))
    }

    /// Returns the waiting attempts that need a set.
    fn waiting_for(&self, set: FileSet) -> Vec<AttemptId> {
        match set {
            FileSet::Attempt(attempt) => self.waiting.contains(&attempt).then_some(attempt).into_iter().collect(),
            FileSet::Job(_) => self.waiting.iter().copied().filter(|it| self.attempts[it].contains(&set)).collect(),
        }
    }

    fn report_if_staged(&mut self, attempt: AttemptId) {
        let sets = &self.attempts[&attempt];
        if sets.iter().any(|set| self.missing.contains_key(set)) {
            self.waiting.insert(attempt);
            return;
        }
        self.waiting.remove(&attempt);
        let mut staged =
            Staged { stores: self.stores.iter().map(|store| store.folder.clone()).collect(), ..Staged::default() };
        for (id, set) in sets.iter().filter_map(|id| Some((id, self.sets.get(id)?))) {
            match id {
                FileSet::Job(_) => staged.shared = Some(Arc::clone(&set.entries)),
                FileSet::Attempt(_) => {
                    for entry in set.entries.iter() {
                        match (&entry.place[..], &entry.kind) {
                            (STDIN_CHUNK, _) => staged.chunk.push(entry.clone()),
                            (VERSION_STORE, EntryKind::Link { target }) => staged.stores.push(path(target).to_owned()),
                            _ => Arc::make_mut(&mut staged.own).push(entry.clone()),
                        }
                    }
                }
            }
        }
        self.told.push(Told::Staged { attempt, staged: Ok(staged) });
    }

    fn fail(&mut self, attempt: AttemptId, outcome: Outcome) {
        self.waiting.remove(&attempt);
        self.told.push(Told::Staged { attempt, staged: Err(outcome) });
    }

    /// Opens the next folder that can be had. False: there is none.
    fn open_next(&mut self) -> bool {
        while let Some(place) = self.places.pop_front() {
            match Store::open(place.clone(), self.max_bytes) {
                Ok(store) => {
                    self.stores.push(store);
                    return true;
                }
                Err(error) => self.problems.push(named(&place, &error)),
            }
        }
        false
    }

    /// Goes on in the next folder, since a content can't be written to the current one. All downloads under way are asked for again.
    fn move_on(&mut self, blob: BlobId, error: &io::Error) {
        let known = self.problems.len();
        self.problems.extend(self.stores.last().map(|store| named(&store.folder, error)));
        if !self.open_next() {
            let outcome = self.cannot_keep();
            // The current store may have room again for the next content.
            self.problems.truncate(known);
            return self.give_up(blob, &outcome);
        }
        self.queue = self.downloads.keys().copied().collect();
        for download in self.downloads.values_mut() {
            *download = Download::new(self.next_stream, download.bytes);
        }
    }

    fn cannot_keep(&self) -> Outcome {
        Outcome::failed_by_machine(format!("cannot store files on {}: {}", self.host, self.problems.join("; ")))
    }

    fn on_bytes(&mut self, stream: u64, data: &[u8]) {
        let Some(asked) = self.asked.get_mut(&stream) else { return };
        asked.received += data.len() as u64;
        let blob = asked.blob;
        let is_too_much = asked.received > asked.bytes;
        let Some(download) = self.downloads.get_mut(&blob).filter(|download| stream >= download.first_stream) else {
            return;
        };
        if is_too_much {
            return self.give_up(blob, &Outcome::failed("input upload failed: received more data than requested"));
        }
        if let Some(Err(error)) = download.incoming.as_mut().map(|incoming| incoming.write(data)) {
            self.move_on(blob, &error);
        }
    }

    fn on_piece(&mut self, stream: u64, failure: Option<String>) {
        let Some(asked) = self.asked.remove(&stream) else { return };
        self.asked_bytes -= asked.bytes;
        let blob = asked.blob;
        let Some(download) = self.downloads.get_mut(&blob).filter(|download| stream >= download.first_stream) else {
            return;
        };
        if let Some(reason) = failure {
            return self.give_up(blob, &Outcome::inputs_moved(reason));
        }
        if asked.received != asked.bytes {
            return self.give_up(blob, &Outcome::failed("input upload failed: received less data than requested"));
        }
        download.received += asked.bytes;
        if download.received == download.bytes {
            self.complete(blob);
        }
    }

    fn complete(&mut self, blob: BlobId) {
        let incoming = self.downloads.get_mut(&blob).and_then(|download| download.incoming.take());
        let (Some(incoming), Some(store)) = (incoming, self.stores.last_mut()) else { return };
        let users = &self.users;
        match store.finish(incoming, |blob| users.contains_key(&blob)) {
            Ok(true) => {
                self.downloads.remove(&blob);
                let complete = self.missing.extract(.., |_, missing| missing.remove(&blob) && missing.is_empty());
                for (set, _) in complete {
                    self.waiting_for(set).into_iter().for_each(|attempt| self.report_if_staged(attempt));
                }
            }
            Ok(false) => self.give_up(blob, &self.modified_input(blob).into_outcome(&self.host)),
            Err(error) => self.move_on(blob, &error),
        }
    }

    /// Gives up a content: all attempts that need it fail.
    fn give_up(&mut self, blob: BlobId, outcome: &Outcome) {
        self.downloads.remove(&blob);
        self.queue.retain(|queued| *queued != blob);
        let incomplete = self.missing.extract(.., |_, missing| missing.contains(&blob));
        for (set, _) in incomplete {
            self.sets.entry(set).or_default().checked_at = None;
            self.waiting_for(set).into_iter().for_each(|attempt| self.fail(attempt, outcome.clone()));
        }
    }

    /// Names the input whose content did not match its hash.
    fn modified_input(&self, blob: BlobId) -> PlaceError {
        let mut entries = self.sets.values().flat_map(|set| set.entries.iter());
        let changed = entries.find(|entry| content(entry).is_some_and(|(of_entry, _)| of_entry == blob));
        PlaceError::Modified { place: changed.map(|entry| entry.place.clone()).unwrap_or_default() }
    }

    fn release(&mut self, attempt: AttemptId) {
        self.attempts.remove(&attempt);
        self.waiting.remove(&attempt);
        self.missing.remove(&FileSet::Attempt(attempt));
        let Some(set) = self.sets.remove(&FileSet::Attempt(attempt)).filter(|set| set.is_used) else { return };
        let downloads = self.downloads.len();
        for blob in set.contents.into_keys() {
            if let Some(users) = self.users.get_mut(&blob) {
                *users -= 1;
                if *users == 0 {
                    self.users.remove(&blob);
                    // Nobody waits for this content any more. Pieces that still come are thrown away.
                    self.downloads.remove(&blob);
                }
            }
        }
        if self.downloads.len() < downloads {
            self.queue.retain(|queued| self.downloads.contains_key(queued));
        }
    }

    fn ask(&mut self) {
        while self.asked.len() < MAX_ASKED && self.asked_bytes < MAX_ASKED_BYTES {
            let (Some(blob), Some(store)) = (self.queue.front().copied(), self.stores.last()) else { return };
            let Some(download) = self.downloads.get_mut(&blob) else { return };
            if download.incoming.is_none() {
                match store.begin(blob) {
                    Ok(incoming) => download.incoming = Some(incoming),
                    // Downloads under way close their files as they end, which makes room.
                    Err(error) if room::is_short(&error) && !self.asked.is_empty() => return,
                    Err(error) => {
                        self.move_on(blob, &error);
                        continue;
                    }
                }
            }
            let bytes = (download.bytes - download.asked).min(MAX_PIECE_BYTES);
            let stream = self.next_stream;
            let offset = download.asked;
            self.next_stream += 1;
            download.asked += bytes;
            if download.asked == download.bytes {
                self.queue.pop_front();
            }
            self.asked.insert(stream, Asked { blob, bytes, received: 0 });
            self.asked_bytes += bytes;
            self.told.push(Told::Want { stream, blob, offset, bytes });
        }
    }
}

impl Download {
    fn new(first_stream: u64, bytes: u64) -> Self {
        Self { first_stream, bytes, asked: 0, incoming: None, received: 0 }
    }
}

fn named(folder: &Path, error: &io::Error) -> String {
    format!("{}: {error}", folder.display())
}

impl Set {
    fn extend(&mut self, entries: Vec<Entry>) {
        for entry in &entries {
            self.contents.extend(content(entry));
            self.problem = self.problem.take().or_else(|| entry.problem().filter(|_| !is_inside(&entry.place)));
        }
        Arc::make_mut(&mut self.entries).extend(entries);
    }
}

/// Returns the content that must be fetched for an entry, and its length. An empty file needs none.
fn content(entry: &Entry) -> Option<(BlobId, u64)> {
    match entry.kind {
        EntryKind::File { bytes: bytes @ 1.., content: Content::Blob(blob) } => Some((blob, bytes)),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
