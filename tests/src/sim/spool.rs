//! The model of titan's spool: takes results as they arrive, keeps one for each task, and complains where the real
//! spool would.

use std::collections::BTreeMap;

use titan_manager::WorkerId;
use titan_manager::session_state::{Results, Unkept};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::message::{Outcome, ResultSummary};

use super::random::Random;

/// Longest result that any task can have.
const MAX_RESULT_BYTES: usize = 1 << 20;

/// Results, whole and in parts.
#[derive(Debug, Default)]
pub(super) struct Spool {
    /// True if titan is sabotaged so that it doesn't check whether results are whole.
    pub(super) trusts: bool,
    parts: BTreeMap<AttemptId, Part>,
    /// Parts that an earlier titan has left, until their attempt is adopted.
    left: BTreeMap<AttemptId, Vec<u8>>,
    kept: BTreeMap<TaskId, Whole>,
}

/// A task's whole result.
#[derive(Debug)]
struct Whole {
    attempt: AttemptId,
    data: Vec<u8>,
    is_synced: bool,
}

/// The bytes of a result that have arrived.
#[derive(Debug)]
struct Part {
    owner: WorkerId,
    data: Vec<u8>,
    is_finished: bool,
}

impl Spool {
    /// The spool, as the session with that worker sees it. The worker may send that many results at once.
    pub(super) fn of_session(&mut self, worker: WorkerId, most: usize) -> OfSession<'_> {
        OfSession { spool: self, worker, most }
    }

    /// Drops the unfinished parts of a worker whose session is over.
    pub(super) fn end_session(&mut self, owner: WorkerId) {
        self.parts.retain(|_, part| part.owner != owner || part.is_finished);
    }

    /// Makes an attempt's result that of its task.
    pub(super) fn keep(&mut self, attempt: AttemptId, task: TaskId) {
        let part =
            self.parts.remove(&attempt).unwrap_or_else(|| panic!("{attempt} is kept, but nothing is there of it"));
        assert!(part.is_finished, "{attempt} is kept before all of it is there");
        let before = self.kept.insert(task, Whole { attempt, data: part.data, is_synced: false });
        assert!(before.is_none(), "{task} has two results");
    }

    /// Drops all that has arrived of an attempt's result.
    pub(super) fn discard(&mut self, attempt: AttemptId) {
        self.parts.remove(&attempt);
    }

    /// A task's result, as the sink reads it.
    pub(super) fn kept(&self, task: TaskId) -> Option<&[u8]> {
        self.kept.get(&task).map(|whole| whole.data.as_slice())
    }

    /// The attempt that made a task's result.
    pub(super) fn kept_of(&self, task: TaskId) -> Option<AttemptId> {
        self.kept.get(&task).map(|whole| whole.attempt)
    }

    /// Notes that the results of these tasks are on the disk.
    pub(super) fn sync(&mut self, tasks: &[TaskId]) {
        for task in tasks {
            if let Some(whole) = self.kept.get_mut(task) {
                whole.is_synced = true;
            }
        }
    }

    /// Leaves the parts that have arrived to the next titan.
    pub(super) fn leave_parts(&mut self) {
        self.left.clear();
        let parts = std::mem::take(&mut self.parts);
        self.left.extend(parts.into_iter().map(|(attempt, part)| (attempt, part.data)));
    }

    /// Cuts the power. Results that weren't synced may be damaged, or gone.
    pub(super) fn power_cut(&mut self, random: &mut Random) {
        self.left.clear();
        // An empty result has no file that could be lost.
        self.kept.retain(|_, whole| whole.is_synced || whole.data.is_empty() || random.chance(50));
        let unsynced = self.kept.values_mut().filter(|whole| !whole.is_synced && !whole.data.is_empty());
        unsynced.filter(|_| random.chance(50)).for_each(|whole| whole.data[0] ^= 1);
    }

    /// Compares a task's result with the journal. One that matches is on the disk from now on; another one is dropped.
    pub(super) fn check(&mut self, task: TaskId, summary: ResultSummary) -> bool {
        let is_as_noted = |whole: &&mut Whole| {
            (whole.data.len() as u64, crc32fast::hash(&whole.data)) == (summary.bytes, summary.crc)
        };
        match self.kept.get_mut(&task).filter(is_as_noted) {
            Some(whole) => whole.is_synced = true,
            None => drop(self.kept.remove(&task)),
        }
        self.kept.contains_key(&task)
    }

    /// Drops results that the journal doesn't know.
    pub(super) fn retain(&mut self, is_known: impl Fn(TaskId) -> bool) {
        self.kept.retain(|task, _| is_known(*task));
    }

    /// Number of bytes that an earlier titan has left of an attempt's result.
    pub(super) fn left_bytes(&self, attempt: AttemptId) -> u64 {
        self.left.get(&attempt).map_or(0, |data| data.len() as u64)
    }

    /// Lets an attempt that is adopted go on from the part that was left.
    pub(super) fn adopt(&mut self, owner: WorkerId, attempt: AttemptId) {
        if let Some(data) = self.left.remove(&attempt).filter(|data| !data.is_empty()) {
            self.parts.insert(attempt, Part { owner, data, is_finished: false });
        }
    }

    /// Takes a part of a result from the deputies' record, unless it is there.
    pub(super) fn add_settled(&mut self, attempt: AttemptId, at: usize, bytes: &[u8]) {
        let part = self.left.entry(attempt).or_default();
        let known = part.len().checked_sub(at).unwrap_or_else(|| panic!("the record lacks bytes of {attempt}"));
        part.extend(bytes.get(known..).unwrap_or_default());
    }

    /// Makes a result from the deputies' record that of its task.
    pub(super) fn end_settled(&mut self, attempt: AttemptId, task: TaskId) {
        if self.kept_of(task) != Some(attempt) {
            let data = self.left.remove(&attempt).unwrap_or_default();
            self.kept.insert(task, Whole { attempt, data, is_synced: true });
        }
    }

    /// Lengths of the parts that earlier titans have left.
    pub(super) fn left(&self) -> BTreeMap<AttemptId, usize> {
        self.left.iter().map(|(attempt, data)| (*attempt, data.len())).collect()
    }

    /// Parts that have arrived of results that haven't come to their end.
    pub(super) fn arrived(&self) -> impl Iterator<Item = (AttemptId, &[u8])> {
        self.parts.iter().filter(|(_, part)| !part.is_finished).map(|(attempt, part)| (*attempt, &part.data[..]))
    }

    /// Attempts of which a part is there, and the workers that send them.
    pub(super) fn parts(&self) -> impl Iterator<Item = (AttemptId, WorkerId)> + '_ {
        self.parts.iter().map(|(&attempt, part)| (attempt, part.owner))
    }
}

/// The spool, as one session sees it.
pub(super) struct OfSession<'s> {
    spool: &'s mut Spool,
    worker: WorkerId,
    most: usize,
}

impl OfSession<'_> {
    fn part(&mut self, attempt: AttemptId) -> Result<&mut Part, String> {
        let (owner, parts) = (self.worker, &mut self.spool.parts);
        let open = parts.values().filter(|part| part.owner == owner && !part.is_finished).count();
        let part = parts.entry(attempt).or_insert(Part { owner, data: Vec::new(), is_finished: false });
        if part.owner != owner || part.is_finished {
            return Err(format!("a result of {attempt}, which isn't its own or has ended"));
        }
        match open > self.most {
            true => Err("the agent sent too many results at once".to_owned()),
            false => Ok(part),
        }
    }
}

impl Results for OfSession<'_> {
    fn append(&mut self, attempt: AttemptId, data: &[u8]) -> Result<(), Unkept> {
        let part = self.part(attempt).map_err(Unkept::Sender)?;
        part.data.extend_from_slice(data);
        match part.data.len() > MAX_RESULT_BYTES {
            true => Err(Unkept::Sender("a result longer than it can be".to_owned())),
            false => Ok(()),
        }
    }

    fn finish(&mut self, attempt: AttemptId, outcome: Outcome, summary: ResultSummary) -> Outcome {
        let is_whole = self.part(attempt).is_ok_and(|part| {
            part.is_finished = true;
            part.data.len() as u64 == summary.bytes && crc32fast::hash(&part.data) == summary.crc
        });
        if is_whole || self.spool.trusts { outcome } else { Outcome::failed("the downloaded result is corrupt") }
    }

    fn abandon(&mut self, attempt: AttemptId) {
        if self.spool.parts.get(&attempt).is_some_and(|part| !part.is_finished) {
            self.spool.parts.remove(&attempt);
        }
    }
}
