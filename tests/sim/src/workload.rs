//! Turns a scenario into the batch that the user submits. Each command is `task VERSION VALUE`.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use titan_config::cluster::slots::Slots;
use titan_config::cluster::{Cluster, Host, Reach, Scheduler};
use titan_config::pattern::{Hole, Part as ValuePart, Pattern, Which};
use titan_config::values::combine::{Filter, Reading};
use titan_config::values::lines::End;
use titan_config::values::records::Records;
use titan_config::values::split::{HeaderRule, Splitting};
use titan_manager::{Dependency, Rerun};
use titan_proto::id::JobId;
use titan_proto::message::Part;
use titan_spec::batch::printing::{Order, Tag, TaskOutput};
use titan_spec::batch::service::Check;
use titan_spec::batch::{
    Array, Batch, InputSpec, Job, Lists, Printing, ProjectSync, Rules, Run, Service, Set, Source, SourceKind, Stdin,
    Values,
};
use titan_spec::paths::FileVersion;

use crate::project::{INPUT_PREFIX, LINES_PER_CHUNK, SOURCE_FILE, output_prefix, value_of, values};
use crate::scenario::{JobKind, JobPlan, MachineId, Scenario, ValueSource};

const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the version and the value of a command.
pub(crate) fn parse_command(part: &Part) -> (u32, String) {
    let Part::Command(command) = part else { panic!("a command arrived without its arguments") };
    let argument = |index: usize| String::from_utf8_lossy(&command.words[index].text).into_owned();
    (argument(1).parse().expect("the first argument is a version"), argument(2))
}

/// Creates the batch for the project in `directory`.
pub(crate) fn batch(scenario: &Scenario, directory: &Path) -> io::Result<Batch> {
    let mut jobs = jobs(scenario, 0);
    jobs[0].stdin = match scenario.jobs[0].source {
        ValueSource::FileChunks => {
            let version = FileVersion::of(&fs::metadata(directory.join(SOURCE_FILE))?);
            Stdin::FileChunk { path: SOURCE_FILE.into(), version }
        }
        ValueSource::PipeChunks => Stdin::PipeChunk,
        ValueSource::Array | ValueSource::Arguments | ValueSource::File => Stdin::Nothing,
    };
    Ok(Batch {
        name: "simulated".to_owned(),
        folder: directory.to_owned(),
        root: directory.to_owned(),
        cluster: cluster(scenario),
        rules: Rules {
            kill_after: STOP_TIMEOUT,
            halt: scenario.halt,
            start_delay: scenario.start_delay,
            ..Rules::default()
        },
        jobs,
        printing: Printing {
            tasks: TaskOutput::grouped(
                if scenario.keeps_order { Order::Input } else { Order::Completion },
                if scenario.tags { Tag::Values } else { Tag::None },
            ),
            ..Printing::default()
        },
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
        unhealthy_after: scenario.unhealthy_after,
        speculates: scenario.speculates,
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
            ValueSource::Arguments => list(SourceKind::Values(values(plan)), None),
            ValueSource::File => list(SourceKind::File(SOURCE_FILE.into()), None),
            ValueSource::FileChunks => list(SourceKind::File(SOURCE_FILE.into()), Some(splitting())),
            ValueSource::PipeChunks => list(SourceKind::Pipe { name: "stdin".to_owned() }, Some(splitting())),
        },
        inputs: inputs(plan),
        outputs: Vec::from_iter(plan.files.declares_output.then(|| numbered(&output_prefix(index)))),
        sync: plan.files.syncs.then(ProjectSync::default),
        retry_wait: plan.retry_wait,
        retries: Some(plan.retries),
        rerun: (plan.kind == JobKind::Idempotent && !plan.files.declares_output).then_some(Rerun::Anytime),
        after: plan
            .after
            .iter()
            .map(|job| Dependency { job: JobId(*job as u32), each: false, any_end: false })
            .collect(),
        service: (plan.kind == JobKind::Service).then(|| service(plan)),
        ..Job::default()
    };
    scenario.jobs.iter().enumerate().map(job).collect()
}

/// Returns the values of the tasks that the user adds.
pub(crate) fn added_values(JobPlan { tasks, added, .. }: &JobPlan) -> Vec<Vec<Vec<u8>>> {
    (tasks.len() - added..tasks.len()).map(|index| vec![value_of(index as u32).into_bytes()]).collect()
}

fn inputs(JobPlan { files, .. }: &JobPlan) -> Vec<InputSpec> {
    let own = files.has_input.then(|| InputSpec::Path(numbered(INPUT_PREFIX)));
    own.into_iter().chain(files.reads_job.map(|job| InputSpec::OfJob(JobId(job as u32)))).collect()
}

/// Returns `PREFIX{#}`.
fn numbered(prefix: &str) -> Pattern {
    let mut pattern = Pattern::from(prefix.as_bytes());
    pattern.push_hole(Hole::Number);
    pattern
}

fn splitting() -> Splitting {
    let records = Records::Delimited { end: b"\n".to_vec(), start: Vec::new() };
    Splitting { records, header: HeaderRule::Lines(0), min_bytes: 0, multiple: LINES_PER_CHUNK }
}

fn list(kind: SourceKind, splitting: Option<Splitting>) -> Values {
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
    Values::Lists(Lists { sources, reading, shuffle: None, earlier: None, splitting, packing: None, names: Vec::new() })
}

fn service(plan: &JobPlan) -> Service {
    Service {
        ports: Vec::new(),
        enough: plan.shutdown.map_or(1, |_| plan.tasks.len() as u32),
        ready: Check::Started,
        ready_within: Duration::from_secs(60),
        alive: None,
        stop_signal: libc::SIGTERM,
        stop_within: STOP_TIMEOUT + plan.shutdown.unwrap_or_default(),
        is_stateful: false,
    }
}
