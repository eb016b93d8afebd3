//! Randomized fault-injection tests. Each seed produces one schedule of faults, and `TITAN_RAFT_SCHEDULES` sets the
//! number of seeds.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use titan_prerequisites::quick_or_exhaustive;
use titan_random::SeededRng;
use tokio::time::{Instant, timeout};

use super::group::{TestGroup, commit, record_with_body, small_record};
use crate::{Leadership, LogRecord, ReplicaId};

const STEPS_PER_SCHEDULE: usize = 120;

/// A term in which a leader was elected, and the records that the test proposed to that leader.
struct ObservedTerm {
    leadership: Leadership,
    proposed_records: Vec<LogRecord>,
    /// The number of leading `proposed_records` that the leader has reported as committed.
    acknowledged_count: usize,
}

struct RaftSimulation {
    group: TestGroup,
    rng: SeededRng,
    terms: Vec<ObservedTerm>,
    /// The longest committed log seen on any replica.
    longest_log: Vec<LogRecord>,
    /// For each running replica, the number of entries that have been compared with `longest_log`.
    checked_entry_counts: BTreeMap<ReplicaId, usize>,
    /// The time and winner of each election.
    elections: Vec<(Instant, ReplicaId)>,
}

impl RaftSimulation {
    async fn inject_or_clear_fault(&mut self) {
        let group = &mut self.group;
        let rng = &mut self.rng;
        let id = rng.pick(&group.ids);
        match rng.between(0, 23) {
            0 => group.isolate(id),
            1 => group.block_link(id, rng.pick(&group.ids)),
            2..=4 => group.heal(),
            5 => group.disk(id).fill_after_writes(rng.between(0, 3) as u32),
            6..=8 => group.disk(id).free_space(),
            9 | 10 => {
                group.kill(id).await;
                self.checked_entry_counts.remove(&id);
                if rng.pick(&[true, false]) {
                    group.disk(id).lose_power(rng);
                }
            }
            11 => {
                for term in &self.terms {
                    term.leadership.resign(io::Error::other("resigned"));
                }
            }
            _ if !group.running_ids().contains(&id) => group.start(id),
            _ => {}
        }
    }

    /// Proposes a unique record to every leader that has not lost its leadership yet.
    fn propose(&mut self, step: usize) {
        for (term_index, term) in self.terms.iter_mut().enumerate().filter(|(_, term)| !term.leadership.is_lost()) {
            // A body of 17,000 bytes is too large to be stored inline in the log file.
            let record = record_with_body(term_index * STEPS_PER_SCHEDULE + step, self.rng.pick(&[0, 10, 100, 17_000]));
            term.leadership.propose(vec![record.clone()]);
            term.proposed_records.push(record);
        }
    }

    /// Runs the group until a leader is elected or `max_duration` has passed, and then checks the logs.
    async fn run_until_election(&mut self, max_duration: Duration) {
        if let Ok((id, leadership)) = timeout(max_duration, self.group.next_leader()).await {
            let records = self.group.committed_records(id);
            for term in &self.terms {
                let acknowledged_records = &term.proposed_records[..term.acknowledged_count];
                let has_all_records = acknowledged_records.iter().all(|record| records.contains(record));
                assert!(has_all_records || leadership.is_lost(), "a new leader lacks an acknowledged record");
            }
            self.terms.push(ObservedTerm { leadership, proposed_records: Vec::new(), acknowledged_count: 0 });
            self.elections.push((Instant::now(), id));
        }
        for term in &mut self.terms {
            if let Ok(sequence) = *term.leadership.committed().borrow() {
                term.acknowledged_count = term.proposed_records.len().min(sequence as usize);
            }
        }
        self.compare_logs();
    }

    /// Checks that the newly committed entries of each running replica agree with `longest_log`, and extends it.
    fn compare_logs(&mut self) {
        for id in self.group.running_ids() {
            let position = self.checked_entry_counts.entry(id).or_default();
            assert!(
                self.group.status(id).committed_count >= *position as u64,
                "the commit index of {id} has decreased"
            );
            for entry in self.group.committed_entries(id, *position) {
                match self.longest_log.get(*position) {
                    Some(expected) => assert!(entry == *expected, "replica {id} differs at position {position}"),
                    None => self.longest_log.push(entry),
                }
                *position += 1;
            }
        }
    }

    /// Clears all faults, and checks that the group recovers with every acknowledged record.
    async fn finish(&mut self) {
        self.group.heal();
        for id in self.group.ids.clone() {
            self.group.disk(id).free_space();
            if !self.group.running_ids().contains(&id) {
                self.group.start(id);
            }
        }
        let deadline = Instant::now() + Duration::from_secs(12);
        while Instant::now() < deadline {
            self.run_until_election(Duration::from_secs(1)).await;
        }
        // `usize::MAX` distinguishes this final record from all earlier ones.
        commit(&self.terms.last().unwrap().leadership, &[small_record(usize::MAX)]).await.unwrap();
        let records = self.group.converge(self.elections.last().unwrap().1).await;
        self.compare_logs();
        // The log consists of a prefix of each term's proposals.
        let mut rest = &records[..];
        for term in &self.terms {
            let surviving_count =
                rest.iter().zip(&term.proposed_records).take_while(|(actual, proposed)| actual == proposed).count();
            assert!(surviving_count >= term.acknowledged_count, "an acknowledged record is lost");
            rest = &rest[surviving_count..];
        }
        assert_eq!(rest, [small_record(usize::MAX)]);
        for id in self.group.running_ids() {
            self.group.kill(id).await;
        }
    }
}

/// Runs a schedule, and returns its elections and its log.
fn run_schedule(seed: u64) -> (Vec<(Duration, ReplicaId)>, Vec<LogRecord>) {
    println!("seed {seed}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut rng = SeededRng::new(seed);
        let started = Instant::now();
        let group = TestGroup::running(rng.pick(&[1, 2, 3, 3, 3, 5]), seed);
        let mut simulation = RaftSimulation {
            group,
            rng,
            terms: Vec::new(),
            longest_log: Vec::new(),
            checked_entry_counts: BTreeMap::new(),
            elections: Vec::new(),
        };
        for step in 0..STEPS_PER_SCHEDULE {
            simulation.propose(step);
            let duration_ms = simulation.rng.pick(&[0, 1, 2, 5, 100, 700, 2_500]);
            simulation.run_until_election(Duration::from_millis(duration_ms)).await;
            simulation.inject_or_clear_fault().await;
        }
        simulation.finish().await;
        (
            simulation.elections.iter().map(|&(elected_at, id)| (elected_at - started, id)).collect(),
            simulation.longest_log,
        )
    })
}

#[test]
fn logs_agree_and_keep_acknowledged_records_under_random_faults() {
    let schedule_count = std::env::var("TITAN_RAFT_SCHEDULES")
        .map_or(quick_or_exhaustive(6, 40), |schedule_count| schedule_count.parse().unwrap());
    let election_count: usize = (0..schedule_count).map(|seed| run_schedule(seed).0.len()).sum();
    assert!(election_count as u64 > 2 * schedule_count, "the faults caused too few elections");
}

#[test]
fn same_seed_produces_same_run() {
    for seed in 0..quick_or_exhaustive(2, 6) {
        assert!(run_schedule(seed) == run_schedule(seed));
    }
}
