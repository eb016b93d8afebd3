//! Turns a scenario into the batch that the user submits. Each command is `task VERSION VALUE`.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use titan_config::cluster::slots::Slots;
use titan_config::cluster::{Cluster, Host, Reach, Scheduler};
use titan_config::pattern::{Hole, Part as ValuePart, Pattern, Which};
use titan_config::values::combine::{Filter, Reading};
use titan_config::values::lines::End;
use titan_engine::batch::service::Check;
use titan_engine::batch::{Array, Batch, Job, Lists, Printing, Rules, Run, Service, Set, Source, SourceKind, Values};
use titan_manager::{Dependency, Rerun};
use titan_proto::id::JobId;
use titan_proto::message::Part;

use crate::scenario::{JobKind, JobPlan, MachineId, Scenario, ValueSource};

pub(crate) const UNHEALTHY_AFTER: Duration = Duration::from_secs(3);
const VALUES_FILE: &str = "values";
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) fn value_of(index: u32) -> String {
    format!("value{index}")
}

/// Returns the version and the value of a command.
pub(crate) fn parse_command(part: &Part) -> (u32, String) {
    let Part::Command(command) = part else { panic!("a command arrived without its arguments") };
    let argument = |index: usize| String::from_utf8_lossy(&command.words[index].text).into_owned();
    (argument(1).parse().expect("the first argument is a version"), argument(2))
}

/// Creates the batch, and its file of values in `directory`.
pub(crate) fn batch(scenario: &Scenario, directory: &Path) -> io::Result<Batch> {
    if let Some(plan) = scenario.jobs.iter().find(|plan| plan.source == ValueSource::File) {
        fs::write(directory.join(VALUES_FILE), values(plan).join(&b'\n'))?;
    }
    Ok(Batch {
        name: "simulated".to_owned(),
        folder: directory.to_owned(),
        root: directory.to_owned(),
        cluster: cluster(scenario),
        rules: Rules { kill_after: STOP_TIMEOUT, ..Rules::default() },
        jobs: jobs(scenario, 0),
        printing: Printing { keeps_order: scenario.keeps_order, ..Printing::default() },
        ..Batch::default()
    })
}

pub(crate) fn host(scenario: &Scenario, machine: MachineId) -> Host {
    let reach = match machine {
        MachineId::LOCAL => Reach::Local,
        // The leader restarts daemons only on ssh hosts. The simulation's transport ignores the destination.
        _ => Reach::Ssh { destination: String::new(), user: None, port: None },
    };
    Host { slots: Slots::Exactly(scenario.slots[machine.0]), ..Host::new(machine.name(), reach) }
}

fn cluster(scenario: &Scenario) -> Cluster {
    let scheduler = Scheduler {
        tick: Duration::from_millis(500),
        heartbeat: Duration::from_secs(1),
        unhealthy_after: UNHEALTHY_AFTER,
        lease: scenario.lease,
        // Every fault is repaired, so neither limit may end a task or the batch.
        wait_for_hosts: Some(Duration::from_secs(600)),
        crash_limit: 100,
        quarantine: Duration::from_secs(2),
        ..Scheduler::default()
    };
    scheduler.check().expect("the simulated settings are consistent");
    let machines =
        scenario.machines().filter(|machine| scenario.slots[machine.0] > 0 && scenario.spare != Some(*machine));
    let hosts = machines.map(|machine| host(scenario, machine)).collect();
    let mut cluster = Cluster { hosts, scheduler, ..Cluster::default() };
    cluster.ssh.start_timeout = Duration::from_secs(4);
    cluster
}

pub(crate) fn jobs(scenario: &Scenario, version: u32) -> Vec<Job> {
    let mut value = Pattern::default();
    value.push_hole(Hole::Values { which: Which::All, part: ValuePart::Whole, width: 0 });
    let command = vec![Pattern::from(&b"task"[..]), Pattern::from(version.to_string().as_bytes()), value];
    let job = |(index, plan): (usize, &JobPlan)| Job {
        name: format!("job{index}"),
        run: Run::Command(command.clone()),
        values: match plan.source {
            ValueSource::Array => Values::Array(Array { axes: vec![Set::List(values(plan))], ..Array::default() }),
            ValueSource::Arguments => list(SourceKind::Values(values(plan))),
            ValueSource::File => list(SourceKind::File(VALUES_FILE.into())),
        },
        retries: Some(plan.retries),
        rerun: (plan.kind == JobKind::Idempotent).then_some(Rerun::Anytime),
        after: plan
            .after
            .iter()
            .map(|job| Dependency { job: JobId(*job as u32), each: false, any_end: false })
            .collect(),
        service: (plan.kind == JobKind::Service).then(service),
        ..Job::default()
    };
    scenario.jobs.iter().enumerate().map(job).collect()
}

fn values(plan: &JobPlan) -> Vec<Vec<u8>> {
    (0..(plan.tasks.len() - plan.added) as u32).map(|index| value_of(index).into_bytes()).collect()
}

/// Returns the values of the tasks that the user adds.
pub(crate) fn added_values(JobPlan { tasks, added, .. }: &JobPlan) -> Vec<Vec<Vec<u8>>> {
    (tasks.len() - added..tasks.len()).map(|index| vec![value_of(index as u32).into_bytes()]).collect()
}

fn list(kind: SourceKind) -> Values {
    let sources = vec![Source { kind, is_linked: false }];
    let reading = Reading {
        end: End::Line,
        skips_empty: false,
        columns: None,
        has_header: false,
        at_once: 1,
        links_all: false,
        filter: Filter::default(),
    };
    Values::Lists(Lists {
        sources,
        reading,
        shuffle: None,
        earlier: None,
        splitting: None,
        packing: None,
        names: Vec::new(),
    })
}

fn service() -> Service {
    Service {
        ports: Vec::new(),
        enough: 1,
        ready: Check::Started,
        ready_within: Duration::from_secs(60),
        alive: None,
        stop_signal: libc::SIGTERM,
        stop_within: STOP_TIMEOUT,
        is_stateful: false,
    }
}
