//! Answers whether one job depends on another, directly or transitively.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use super::JobEntry;

/// Maximum number of edges to traverse per batch file, which takes about a second. Errors that this limit hides are
/// detected at run time.
const MAX_STEPS: u64 = 10_000_000;

/// The dependency graph of a batch file. Jobs are identified by their index.
pub(super) struct DependencyGraph {
    /// The direct dependencies of each job, sorted.
    dependencies: Vec<Vec<usize>>,
    /// The position of each job in topological order. All positions are 0 if the graph has a cycle.
    positions: Vec<usize>,
    /// A cache of `(job, target)` pairs for which `job` is known to depend on `target`.
    known_pairs: RefCell<HashSet<(usize, usize)>>,
    /// The unused part of the [`MAX_STEPS`] budget.
    steps_remaining: Cell<u64>,
}

impl DependencyGraph {
    pub(super) fn new(entries: &[JobEntry], order: Option<&[usize]>) -> Self {
        let sorted_dependencies = |entry: &JobEntry| {
            let mut indices: Vec<usize> =
                entry.job.dependencies.iter().map(|dependency| dependency.job.0 as usize).collect();
            titan_collections::sort(&mut indices);
            indices
        };
        let mut positions = vec![0; entries.len()];
        for (position, job) in order.unwrap_or_default().iter().enumerate() {
            positions[*job] = position;
        }
        let known_pairs = RefCell::default();
        let steps_remaining = Cell::new(MAX_STEPS);
        Self {
            dependencies: entries.iter().map(sorted_dependencies).collect(),
            positions,
            known_pairs,
            steps_remaining,
        }
    }

    /// Returns `true` if `job` depends on `target`, directly or transitively. Also returns `true` once the step budget
    /// is exhausted.
    pub(super) fn depends_on(&self, job: usize, target: usize) -> bool {
        let mut known_pairs = self.known_pairs.borrow_mut();
        let depends_directly = |job: usize| self.dependencies[job].binary_search(&target).is_ok();
        let mut seen = HashSet::new();
        let mut stack = vec![job];
        while let Some(current) = stack.pop() {
            if depends_directly(current) || known_pairs.contains(&(current, target)) {
                // Cache the result, so that later searches from dependents of `job` can stop early.
                known_pairs.insert((job, target));
                return true;
            }
            let Some(remaining) = self.steps_remaining.get().checked_sub(self.dependencies[current].len() as u64)
            else {
                return true;
            };
            self.steps_remaining.set(remaining);
            // A job that precedes `target` in topological order cannot depend on it.
            let may_reach_target = |upstream: &usize| self.positions[*upstream] >= self.positions[target];
            stack.extend(
                self.dependencies[current]
                    .iter()
                    .copied()
                    .filter(may_reach_target)
                    .filter(|upstream| seen.insert(*upstream)),
            );
        }
        false
    }
}
