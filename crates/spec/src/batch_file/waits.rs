//! Finds out which job waits for which, directly or through any number of others.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use super::Entry;

/// Most steps from a job to one that it waits for, for a whole file: about a second. Problems beyond that are noticed when the batch runs.
const MAX_STEPS: u64 = 10_000_000;

/// The jobs that each job waits for.
pub(super) struct Waits {
    /// For each job the positions of those that it names itself, sorted.
    after: Vec<Vec<usize>>,
    /// Position of each job in an order in which they can run; 0 for all jobs if there is none.
    places: Vec<usize>,
    /// Pairs of jobs of which the first is known to wait for the second.
    known: RefCell<HashSet<(usize, usize)>>,
    /// Steps that may still be made.
    steps: Cell<u64>,
}

impl Waits {
    pub(super) fn of(entries: &[Entry], order: Option<&[usize]>) -> Self {
        let sorted = |entry: &Entry| {
            let mut after: Vec<usize> = entry.job.after.iter().map(|after| after.job.0 as usize).collect();
            titan_collections::sort(&mut after);
            after
        };
        let mut places = vec![0; entries.len()];
        for (place, job) in order.unwrap_or_default().iter().enumerate() {
            places[*job] = place;
        }
        let known = RefCell::default();
        let steps = Cell::new(MAX_STEPS);
        Self { after: entries.iter().map(sorted).collect(), places, known, steps }
    }

    /// Checks whether `job` waits for `other`, directly or through other jobs. Returns true if that would take too long to find out.
    pub(super) fn has(&self, job: usize, other: usize) -> bool {
        let mut known = self.known.borrow_mut();
        let names = |job: usize| self.after[job].binary_search(&other).is_ok();
        let mut seen = HashSet::new();
        let mut next = vec![job];
        while let Some(at) = next.pop() {
            if names(at) || known.contains(&(at, other)) {
                // For jobs that wait for this one, the answer is then found soon.
                known.insert((job, other));
                return true;
            }
            let Some(left) = self.steps.get().checked_sub(self.after[at].len() as u64) else { return true };
            self.steps.set(left);
            // A job that comes before `other` in the order can't wait for it.
            let may_wait = |before: &usize| self.places[*before] >= self.places[other];
            next.extend(self.after[at].iter().copied().filter(may_wait).filter(|before| seen.insert(*before)));
        }
        false
    }
}
