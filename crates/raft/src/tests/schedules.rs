//! Seeded schedules of random faults. `TITAN_RAFT_SCHEDULES` sets how many run.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use titan_random::Random;
use tokio::time::{Instant, timeout};

use super::group::{Group, commit, record};
use crate::{Leadership, Record, ReplicaId};

const DEFAULT_SCHEDULES: u64 = 40;
const STEPS: usize = 120;

struct Term {
    leadership: Leadership,
    proposed: Vec<Record>,
    acknowledged: usize,
}

struct Schedule {
    group: Group,
    random: Random,
    terms: Vec<Term>,
    /// The longest committed log that any replica has shown.
    log: Vec<Record>,
    /// How much of each running replica's log has been compared with it.
    checked: BTreeMap<ReplicaId, usize>,
    /// When each leader was elected.
    elections: Vec<(Instant, ReplicaId)>,
}

impl Schedule {
    async fn inject_fault(&mut self) {
        let group = &mut self.group;
        let random = &mut self.random;
        let id = random.pick(&group.ids);
        match random.between(0, 23) {
            0 => group.isolate(id),
            1 => group.block(id, random.pick(&group.ids)),
            2..=4 => group.heal(),
            5 => group.disk(id).fill_after(Some(random.between(0, 3) as u32)),
            6..=8 => group.disk(id).fill_after(None),
            9 | 10 => {
                group.kill(id).await;
                self.checked.remove(&id);
                if random.pick(&[true, false]) {
                    group.disk(id).lose_power(random);
                }
            }
            11 => self.terms.iter().for_each(|term| term.leadership.resign(io::Error::other("resigned"))),
            _ if !group.running_ids().contains(&id) => group.start(id),
            _ => {}
        }
    }

    fn propose(&mut self, step: usize) {
        for (position, term) in self.terms.iter_mut().enumerate().filter(|(_, term)| !term.leadership.is_lost()) {
            let record = record(position * STEPS + step, self.random.pick(&[0, 10, 100, 17_000]));
            term.leadership.propose(vec![record.clone()]);
            term.proposed.push(record);
        }
    }

    async fn run_for(&mut self, duration: Duration) {
        if let Ok((id, leadership)) = timeout(duration, self.group.next_leader()).await {
            let records = self.group.records(id);
            for term in &self.terms {
                let acknowledged = &term.proposed[..term.acknowledged];
                let is_complete = acknowledged.iter().all(|record| records.contains(record));
                assert!(is_complete || leadership.is_lost(), "a new leader lacks an acknowledged record");
            }
            self.terms.push(Term { leadership, proposed: Vec::new(), acknowledged: 0 });
            self.elections.push((Instant::now(), id));
        }
        for term in &mut self.terms {
            if let Ok(sequence) = *term.leadership.committed().borrow() {
                term.acknowledged = term.proposed.len().min(sequence as usize);
            }
        }
        self.compare_logs();
    }

    fn compare_logs(&mut self) {
        for id in self.group.running_ids() {
            let checked = self.checked.entry(id).or_default();
            assert!(self.group.state(id).committed >= *checked as u64, "the commit index of {id} has decreased");
            for entry in self.group.entries(id, *checked) {
                match self.log.get(*checked) {
                    Some(expected) => assert!(entry == *expected, "replica {id} differs at position {checked}"),
                    None => self.log.push(entry),
                }
                *checked += 1;
            }
        }
    }

    /// Ends all faults, and checks that the group recovers with every acknowledged record.
    async fn finish(&mut self) {
        self.group.heal();
        for id in self.group.ids.clone() {
            self.group.disk(id).fill_after(None);
            if !self.group.running_ids().contains(&id) {
                self.group.start(id);
            }
        }
        let deadline = Instant::now() + Duration::from_secs(12);
        while Instant::now() < deadline {
            self.run_for(Duration::from_secs(1)).await;
        }
        commit(&self.terms.last().unwrap().leadership, &[record(usize::MAX, 0)]).await.unwrap();
        let records = self.group.converge(self.elections.last().unwrap().1).await;
        self.compare_logs();
        // The log consists of a prefix of each term's proposals.
        let mut rest = &records[..];
        for term in &self.terms {
            let count = rest.iter().zip(&term.proposed).take_while(|(found, proposed)| found == proposed).count();
            assert!(count >= term.acknowledged, "an acknowledged record is lost");
            rest = &rest[count..];
        }
        assert_eq!(rest, [record(usize::MAX, 0)]);
        for id in self.group.running_ids() {
            self.group.kill(id).await;
        }
    }
}

/// Runs a schedule, and returns its elections and its log.
fn run(seed: u64) -> (Vec<(Duration, ReplicaId)>, Vec<Record>) {
    println!("seed {seed}");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut random = Random::new(seed);
        let started = Instant::now();
        let group = Group::running(random.pick(&[1, 2, 3, 3, 3, 5]), seed);
        let mut schedule = Schedule {
            group,
            random,
            terms: Vec::new(),
            log: Vec::new(),
            checked: BTreeMap::new(),
            elections: Vec::new(),
        };
        for step in 0..STEPS {
            schedule.propose(step);
            let duration_ms = schedule.random.pick(&[0, 1, 2, 5, 100, 700, 2_500]);
            schedule.run_for(Duration::from_millis(duration_ms)).await;
            schedule.inject_fault().await;
        }
        schedule.finish().await;
        (schedule.elections.iter().map(|&(at, id)| (at - started, id)).collect(), schedule.log)
    })
}

#[test]
fn committed_logs_agree_and_keep_acknowledged_records_under_random_faults() {
    let count = std::env::var("TITAN_RAFT_SCHEDULES").map_or(DEFAULT_SCHEDULES, |count| count.parse().unwrap());
    let elections: usize = (0..count).map(|seed| run(seed).0.len()).sum();
    assert!(elections as u64 > 2 * count, "the schedules are too tame");
}

#[test]
fn a_seed_determines_the_whole_run() {
    for seed in 0..6 {
        assert!(run(seed) == run(seed));
    }
}
