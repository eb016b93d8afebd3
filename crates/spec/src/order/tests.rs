//! Compares the task order with the transitive closure of explicit pairs of tasks.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use titan_manager::KeyColumn;

use super::*;

const ROWS: usize = 20;

/// A job's key in each row, its tasks per row, and its kind of dependency on each earlier job.
type JobPlan = (Vec<u8>, u32, Vec<u8>);

fn build_jobs(plans: &[JobPlan]) -> Vec<Job> {
    let build = |(index, (keys, _, kinds)): (usize, &JobPlan)| {
        let dependencies = (0..index).filter_map(|upstream| {
            let entire = JobDependency::on_entire_job(JobId(upstream as u32));
            let has_partners = keys.iter().all(|key| plans[upstream].0.contains(key));
            match kinds[upstream] {
                0 => Some(entire),
                1 | 2 => Some(JobDependency { is_per_task: true, ..entire }),
                3..7 if has_partners => {
                    Some(JobDependency { is_per_task: true, by: vec![KeyColumn::default()], ..entire })
                }
                _ => None,
            }
        });
        let values = JobValues::Array(TaskArray::from_rows(keys.iter().map(|key| vec![vec![*key]]).collect()));
        Job { values, dependencies: dependencies.collect(), ..Job::default() }
    };
    plans.iter().enumerate().map(build).collect()
}

fn job_plan() -> impl Strategy<Value = JobPlan> {
    let keys = (1..6_u8).prop_flat_map(|key_count| prop::collection::vec(0..key_count, ROWS));
    (keys, 1..3_u32, prop::collection::vec(0..10_u8, 5))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn related_tasks_are_the_transitive_closure_of_the_joins(plans in prop::collection::vec(job_plan(), 5)) {
        assert_matches_closure(&plans);
    }
}

fn assert_matches_closure(plans: &[JobPlan]) {
    let jobs = build_jobs(plans);
    let order = TaskOrder::new(jobs.iter().zip(plans.iter().map(|plan| plan.1)), &JournaledRows::default());
    let tasks_of = |job: JobId| (0..ROWS as u32 * plans[job.0 as usize].1).map(move |index| TaskId { job, index });
    let row = |task: TaskId| (task.index / plans[task.job.0 as usize].1) as usize;
    let key = |task: TaskId| plans[task.job.0 as usize].0[row(task)];
    let job_ids = || (0..jobs.len() as u32).map(JobId);
    let mut predecessors: BTreeMap<TaskId, BTreeSet<TaskId>> = BTreeMap::new();
    for task in job_ids().flat_map(tasks_of) {
        let mut found = BTreeSet::new();
        for JobDependency { job, is_per_task, by, .. } in &jobs[task.job.0 as usize].dependencies {
            for other in tasks_of(*job) {
                let is_partner =
                    !is_per_task || if by.is_empty() { row(task) == row(other) } else { key(task) == key(other) };
                if is_partner && found.insert(other) {
                    found.extend(&predecessors[&other]);
                }
            }
        }
        predecessors.insert(task, found);
    }
    for (&task, earlier) in &predecessors {
        for job in job_ids() {
            let expected = tasks_of(job).filter(|other| earlier.contains(other) || predecessors[other].contains(&task));
            let actual = order.related_tasks(task, job).into_iter().flat_map(|tasks| order.list(&tasks));
            assert_eq!(actual.collect::<Vec<_>>(), expected.collect::<Vec<_>>(), "{task} and {job:?}");
        }
    }
}
