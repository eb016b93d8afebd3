//! Converts a scenario into the batch that the user submits.
//!
//! Each command has the form `task VERSION VALUE`. `VERSION` changes with each service update, and `VALUE` is the
//! task's parameter value.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use titan_config::cluster::slots::Slots;
use titan_config::cluster::{Cluster, ConnectionMethod, Host, Scheduler, SleepPolicy};
use titan_config::templates::{PathPart, Placeholder, Template, ValueSelector};
use titan_config::values::combine::ValueReadOptions;
use titan_config::values::lines::ValueDelimiter;
use titan_config::values::records::RecordFormat;
use titan_config::values::split::{HeaderRule, SplitRules};
use titan_manager::{JobDependency, RerunPolicy};
use titan_proto::id::JobId;
use titan_proto::message::TaskPayload;
use titan_spec::batch::output::{LineTag, OutputOrder, TaskOutputMode};
use titan_spec::batch::{
    AxisValues, Batch, BatchSettings, InputSpec, Job, JobValues, ListSource, ListSourceKind, OutputSettings,
    ProjectSync, Rerun, RunSpec, ServiceSettings, StdinSpec, TaskArray, ValueLists,
};
use titan_spec::paths::FileVersion;

use crate::pipeline;
use crate::project::{INPUT_PREFIX, LINES_PER_CHUNK, SOURCE_FILE, initial_values, output_prefix, task_value};
use crate::scenario::{JobKind, JobPlan, MachineId, SimScenario, ValueSource};

/// The `VERSION` argument before any service update.
pub(crate) const INITIAL_VERSION: u32 = 0;
/// Time that a command has to exit after it is asked to stop, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the `VERSION` and `VALUE` arguments of a command.
pub(crate) fn parse_command(payload: &TaskPayload) -> (u32, String) {
    let command = payload.command().expect("a command arrives with its arguments");
    let argument = |index: usize| String::from_utf8_lossy(&command.args[index].text).into_owned();
    (argument(1).parse().expect("the first argument is a version"), argument(2))
}

/// Creates the batch for the project in `directory`.
pub(crate) fn build_batch(scenario: &SimScenario, directory: &Path) -> io::Result<Batch> {
    let mut jobs = build_jobs(scenario, INITIAL_VERSION);
    if let Some(source) = scenario.row_source {
        pipeline::connect_jobs(scenario, source, directory, &mut jobs);
    }
    // Only a batch with a single job splits its input into chunks.
    jobs[0].stdin = match scenario.jobs[0].source {
        ValueSource::FileChunks => {
            let file_version = FileVersion::from_metadata(&fs::metadata(directory.join(SOURCE_FILE))?);
            StdinSpec::FileChunk { path: SOURCE_FILE.into(), version: file_version }
        }
        ValueSource::PipeChunks => StdinSpec::PipeChunk,
        ValueSource::Array | ValueSource::Arguments | ValueSource::File => StdinSpec::Null,
    };
    Ok(Batch {
        name: "simulated".to_owned(),
        working_dir: directory.to_owned(),
        root: directory.to_owned(),
        cluster: build_cluster(scenario),
        sleep_policy: SleepPolicy { max_lease: scenario.max_lease, ..SleepPolicy::UNCONFIGURED },
        settings: BatchSettings {
            kill_after: STOP_TIMEOUT,
            halt: scenario.halt,
            start_delay: scenario.start_delay,
            ..BatchSettings::default()
        },
        jobs,
        output: OutputSettings {
            mode: TaskOutputMode::grouped(
                if scenario.keeps_order { OutputOrder::Input } else { OutputOrder::Completion },
                if scenario.tags_output { LineTag::Values } else { LineTag::None },
            ),
            ..OutputSettings::default()
        },
        ..Batch::default()
    })
}

pub(crate) fn build_host(scenario: &SimScenario, machine: MachineId) -> Host {
    let connection_method = match machine {
        MachineId::LOCAL => ConnectionMethod::Local,
        // Declare an ssh host, because the leader of a detached batch restarts host daemons only on ssh hosts. The
        // simulated transport ignores the destination.
        _ => ConnectionMethod::Ssh { destination: String::new(), user: None, port: None },
    };
    Host::new(machine.name(), connection_method).with_slots(Slots::Exactly(scenario.slots[machine.0]))
}

fn build_cluster(scenario: &SimScenario) -> Cluster {
    let mut scheduler = Scheduler::default();
    scheduler.tick = Duration::from_millis(500);
    scheduler.heartbeat = Duration::from_secs(1);
    scheduler.unhealthy_after = scenario.unhealthy_after;
    scheduler.speculates = scenario.speculates;
    scheduler.lease = scenario.lease;
    // Every fault is eventually repaired, so these two limits are set too high to fail a task or the batch.
    scheduler.wait_for_hosts = Some(Duration::from_secs(600));
    scheduler.crash_limit = 100;
    scheduler.quarantine = Duration::from_secs(2);

    scheduler.check().expect("the simulated settings are consistent");
    let machines =
        scenario.machines().filter(|machine| scenario.slots[machine.0] > 0 && scenario.spare_host != Some(*machine));
    let hosts = machines.map(|machine| build_host(scenario, machine)).collect();
    let mut cluster = Cluster::default().with_hosts(hosts);
    cluster.scheduler = scheduler;
    cluster.ssh.start_timeout = Duration::from_secs(4);
    cluster
}

/// Creates the batch's jobs, with `version` as the `VERSION` argument of their commands.
pub(crate) fn build_jobs(scenario: &SimScenario, version: u32) -> Vec<Job> {
    let mut value_template = Template::default();
    value_template.push_placeholder(Placeholder::Values {
        selector: ValueSelector::All,
        part: PathPart::Full,
        width: 0,
    });
    let command = vec![Template::from(&b"task"[..]), Template::from(version.to_string().as_bytes()), value_template];
    let build_job = |(index, plan): (usize, &JobPlan)| Job {
        name: format!("job{index}"),
        run: RunSpec::Command(command.clone()),
        values: match plan.source {
            ValueSource::Array => JobValues::Array(TaskArray {
                axes: vec![AxisValues::List(initial_values(plan))],
                ..TaskArray::default()
            }),
            ValueSource::Arguments => list_values(ListSourceKind::Values(initial_values(plan)), None),
            ValueSource::File => list_values(ListSourceKind::File(SOURCE_FILE.into()), None),
            ValueSource::FileChunks => list_values(ListSourceKind::File(SOURCE_FILE.into()), Some(chunk_split_rules())),
            ValueSource::PipeChunks => {
                list_values(ListSourceKind::Pipe { name: "stdin".to_owned() }, Some(chunk_split_rules()))
            }
        },
        inputs: input_specs(plan),
        outputs: Vec::from_iter(plan.files.declares_output.then(|| numbered_path(&output_prefix(index)).into())),
        sync: plan.files.syncs_project.then(ProjectSync::default),
        retry_wait: plan.retry_wait,
        retries: Some(plan.retries),
        // Other jobs have the default policy, which must keep their attempts apart whatever files they declare.
        rerun: if plan.kind == JobKind::Idempotent { Rerun::Policy(RerunPolicy::Anytime) } else { Rerun::Unspecified },
        dependencies: plan.dependency.iter().map(|job| JobDependency::on_entire_job(JobId(*job as u32))).collect(),
        service: (plan.kind == JobKind::Service).then(|| service_settings(plan)),
        ..Job::default()
    };
    let mut jobs: Vec<Job> = scenario.jobs.iter().enumerate().map(build_job).collect();
    for (index, job) in jobs.iter_mut().enumerate() {
        scenario.set_limits(index, job);
    }
    jobs
}

/// Returns one row of values for each task that the user adds to the running batch.
pub(crate) fn added_values(JobPlan { tasks, added_task_count, .. }: &JobPlan) -> Vec<Vec<Vec<u8>>> {
    (tasks.len() - added_task_count..tasks.len()).map(|index| vec![task_value(index as u32).into_bytes()]).collect()
}

fn input_specs(JobPlan { files, .. }: &JobPlan) -> Vec<InputSpec> {
    let task_input = files.has_input.then(|| InputSpec::Path(numbered_path(INPUT_PREFIX).into()));
    task_input.into_iter().chain(files.input_job.map(|job| InputSpec::JobOutputs(JobId(job as u32)))).collect()
}

/// Returns the template `PREFIX{#}`, where `{#}` is the task number.
fn numbered_path(prefix: &str) -> Template {
    let mut template = Template::from(prefix.as_bytes());
    template.push_placeholder(Placeholder::TaskNumber);
    template
}

fn chunk_split_rules() -> SplitRules {
    let record_format = RecordFormat::Delimited { end_marker: b"\n".to_vec(), start_marker: Vec::new() };
    SplitRules { record_format, header: HeaderRule::Lines(0), min_chunk_bytes: 0, record_multiple: LINES_PER_CHUNK }
}

fn list_values(kind: ListSourceKind, split_rules: Option<SplitRules>) -> JobValues {
    let sources = vec![ListSource { kind, is_linked: false }];
    let read_options = ValueReadOptions {
        delimiter: ValueDelimiter::AnyLineEnding,
        skips_empty_values: false,
        column_format: None,
        has_header: false,
        rows_per_task: 1,
        links_all_sources: false,
        ..ValueReadOptions::default()
    };
    JobValues::Lists(ValueLists {
        sources,
        read_options,
        legacy_shuffle_seed: None,
        legacy_options: None,
        split_rules,
        packing: None,
        column_names: Vec::new(),
    })
}

fn service_settings(plan: &JobPlan) -> ServiceSettings {
    ServiceSettings {
        ports: Vec::new(),
        // A service that stops slowly is ready only once all its replicas are. Other services need one ready replica.
        min_ready: plan.shutdown_delay.map_or(1, |_| plan.tasks.len() as u32),
        readiness_probe: Default::default(),
        ready_timeout: Duration::from_secs(60),
        liveness: None,
        stop_signal: libc::SIGTERM,
        stop_timeout: STOP_TIMEOUT + plan.shutdown_delay.unwrap_or_default(),
        state: titan_manager::ServiceState::Stateless,
    }
}
