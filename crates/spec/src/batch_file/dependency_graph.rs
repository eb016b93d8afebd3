//! Answers whether one job depends on another, directly or transitively.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use super::JobEntry;

/// Maximum number of edges to visit per batch file, which takes about a second. Beyond this limit, validation may miss
/// errors, which are then detected at run time.
const MAX_EDGE_VISITS: u64 = 10_000_000;

/// The dependency graph of a batch file. Jobs are identified by their index.
pub(super) struct DependencyGraph {
    /// The direct dependencies of each job, sorted.
    dependencies: Vec<Vec<usize>>,
    /// The position of each job in topological order. All positions are 0 if the graph has a cycle.
    positions: Vec<usize>,
    /// A cache of `(job, target)` pairs for which `job` is known to depend on `target`.
    known_pairs: RefCell<HashSet<(usize, usize)>>,
    /// The unused part of the [`MAX_EDGE_VISITS`] budget.
    remaining_edge_visits: Cell<u64>,
}

impl DependencyGraph {
    /// Builds the graph. `topological_order` lists the job indices, and is `None` if the graph has a cycle.
    pub(super) fn new(entries: &[JobEntry], topological_order: Option<&[usize]>) -> Self {
        let sorted_dependencies = |entry: &JobEntry| {
            let mut indices: Vec<usize> =
                entry.job.dependencies.iter().map(|dependency| dependency.job.0 as usize).collect();
            indices.sort();
            indices
        };
        let mut positions = vec![0; entries.len()];
        for (position, job) in topological_order.unwrap_or_default().iter().enumerate() {
            positions[*job] = position;
        }
        Self {
            dependencies: entries.iter().map(sorted_dependencies).collect(),
            positions,
            known_pairs: RefCell::default(),
            remaining_edge_visits: Cell::new(MAX_EDGE_VISITS),
        }
    }

    /// Returns `true` if `job` depends on `target`, directly or transitively.
    ///
    /// Once the [`MAX_EDGE_VISITS`] budget is exhausted, the dependency is assumed to exist, so that a valid file is
    /// not rejected for a missing dependency.
    pub(super) fn depends_on(&self, job: usize, target: usize) -> bool {
        let mut known_pairs = self.known_pairs.borrow_mut();
        let depends_directly = |job: usize| self.dependencies[job].binary_search(&target).is_ok();
        let mut seen = HashSet::new();
        let mut stack = vec![job];
        while let Some(current_job) = stack.pop() {
            if depends_directly(current_job) || known_pairs.contains(&(current_job, target)) {
                // Cache the result, so that later searches from dependents of `job` can stop early.
                known_pairs.insert((job, target));
                return true;
            }
            let Some(remaining) =
                self.remaining_edge_visits.get().checked_sub(self.dependencies[current_job].len() as u64)
            else {
                return true;
            };
            self.remaining_edge_visits.set(remaining);
            // A job that precedes `target` in topological order cannot depend on it.
            let may_reach_target = |upstream: &usize| self.positions[*upstream] >= self.positions[target];
            for upstream in self.dependencies[current_job].iter().copied().filter(may_reach_target) {
                if seen.insert(upstream) {
                    stack.push(upstream);
                }
            }
        }
        false
    }
}
