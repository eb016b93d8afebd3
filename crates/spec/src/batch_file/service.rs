//! Reads a `[[service]]` table of a batch file. A service is a command that runs for as long as jobs need it. Each
//! running copy is called a replica.

use std::ops::Range;
use std::time::Duration;

use titan_config::ValueError;
use titan_config::suggest::closest_match;
use titan_config::templates::Template;
use titan_config::text::shorten;
use titan_config::toml_file::{ErrorCollector, SectionReader, SectionSchema, integer_value};
use titan_proto::service::{LivenessProbe, ServicePort, ServiceProbe};
use toml::Spanned;
use toml::de::DeValue;

use super::JobEntry;
use super::array::Columns;
use super::job::{self, FileScope, JobReader};
use super::settings::InheritableSettings;
use super::template::TemplateScope;
use crate::batch::service::ServiceSettings;
use crate::batch::{AxisValues, Job, JobBuilder, JobValues, Limits, RunSpec, ScriptRules, TaskArray, Workdir};

const SERVICE_SCHEMA: SectionSchema = SectionSchema {
    name: "[[service]]",
    keys: &[
        "name",
        "command",
        "shell",
        "interpreter",
        "replicas",
        "min_ready",
        "ports",
        "ready",
        "liveness",
        "restart",
        "stop",
        "inputs",
        "outputs",
        "env",
        "workdir",
        "setup",
        "cpus",
        "memory",
        "resources",
        "where",
        "after",
        "stateful",
    ],
    suggestions: &[
        ("enough", "min_ready"),
        ("alive", "liveness"),
        ("keep", "outputs"),
        ("script", "shell"),
        ("run", "shell"),
        ("cmd", "command"),
        ("depends_on", "after"),
        ("depends", "after"),
        ("port", "ports"),
        ("healthcheck", "ready"),
        ("health", "liveness"),
        ("scale", "replicas"),
        ("count", "replicas"),
        ("output", "outputs"),
        ("retries", "restart"),
        ("retry_wait", "restart"),
        ("volumes", "workdir"),
        ("environment", "env"),
        ("idempotent", "only jobs can be idempotent; 'replicas' and 'stateful' determine when a replica is replaced"),
        (
            "image",
            "container images are not supported: use a command that starts the container, \
             such as [\"podman\", \"run\", …]",
        ),
        (
            "timeout",
            "a service has no time limit and runs as long as jobs need it; to limit its startup time, use ready = { \
             timeout = \"1m\" }",
        ),
    ],
};

const READY_SCHEMA: SectionSchema = SectionSchema {
    name: "ready",
    keys: &["port", "http", "status", "command", "shell", "timeout"],
    suggestions: &[("tcp", "port"), ("path", "http"), ("url", "http")],
};
const LIVENESS_SCHEMA: SectionSchema = SectionSchema {
    name: "liveness",
    keys: &["port", "http", "status", "command", "shell", "interval", "failure_threshold"],
    suggestions: &[
        ("every", "interval"),
        ("tries", "failure_threshold"),
        ("tcp", "port"),
        ("path", "http"),
        ("url", "http"),
        ("retries", "failure_threshold"),
    ],
};
const RESTART_SCHEMA: SectionSchema = SectionSchema {
    name: "restart",
    keys: &["max", "wait"],
    suggestions: &[("most", "max"), ("times", "max"), ("backoff", "wait")],
};
const STOP_SCHEMA: SectionSchema =
    SectionSchema { name: "stop", keys: &["signal", "grace"], suggestions: &[("timeout", "grace")] };

/// Name of the array axis that numbers the replicas, which makes `{replica}` available as a placeholder.
const REPLICA_AXIS: &str = "replica";
const MAX_REPLICAS: u32 = 1_000;
/// Upper bound for the configurable limit on consecutive restarts, high enough to be effectively unlimited.
///
/// This is also the default limit in a file without jobs, whose services run until the user stops them.
const MAX_RESTARTS: u32 = 1_000_000;
/// Default limit on consecutive restarts in a file that also has jobs. It is low so that the jobs do not wait forever
/// for a broken service.
const DEFAULT_MAX_RESTARTS: u32 = 5;
const DEFAULT_RESTART_DELAY: Duration = Duration::from_secs(1);
const DEFAULT_READY_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_LIVENESS_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_FAILURE_THRESHOLD: u32 = 3;
/// Default grace period between the stop signal and SIGKILL.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The names and numbers of the supported stop signals. The first one is the default.
const STOP_SIGNALS: [(&str, i32); 8] =
    [("TERM", 15), ("INT", 2), ("QUIT", 3), ("HUP", 1), ("USR1", 10), ("USR2", 12), ("WINCH", 28), ("KILL", 9)];

/// Reads a service. Returns `None` if `value` is not a table.
///
/// After any other error, the readable parts of the service are still returned, in an entry that is marked invalid.
pub(super) fn read<'t>(
    value: &'t Spanned<DeValue<'t>>,
    file @ FileScope { job_names, defaults, .. }: FileScope<'_>,
    errors: &mut ErrorCollector,
) -> Option<JobEntry> {
    let initial_error_count = errors.count();
    let mut section = SectionReader::open_value(&SERVICE_SCHEMA, value, errors)?;
    let name = job::read_name(&mut section, "service has no name");
    let replicas = section.integer("replicas", 1..=MAX_REPLICAS).unwrap_or(1);
    let min_ready = section.integer("min_ready", 1..=replicas).unwrap_or(1);
    // Services inherit only `env`, `interpreter`, `setup` and `where` from `[defaults]`. Resource limits and retries
    // are meant for jobs.
    let mut settings = InheritableSettings { env: defaults.env.clone(), ..InheritableSettings::default() };
    settings.builder.job.interpreter.clone_from(&defaults.builder.job.interpreter);
    settings.builder.job.setup.clone_from(&defaults.builder.job.setup);
    settings.builder.job.limits.request.constraints.clone_from(&defaults.builder.job.limits.request.constraints);
    let settings = settings.with_overrides(&mut section);
    let is_stateful = section.boolean("stateful");
    let ports = read_ports(&mut section);
    let (max_restarts, restart_delay) =
        read_restart(&mut section, if job_names.has_jobs() { DEFAULT_MAX_RESTARTS } else { MAX_RESTARTS });
    let (stop_signal, stop_timeout) = read_stop(&mut section);
    let replica_numbers = AxisValues::Range { first: 1, step: 1, count: replicas.into() };
    let columns = Columns::new(&[REPLICA_AXIS]);
    let current_service_ports = Some(ports.iter().map(|port| port.name.clone()).collect());
    let mut reader = file.reader(section, TemplateScope { columns, current_service_ports, ..TemplateScope::default() });
    let mut spans = reader.collect_spans(&SERVICE_SCHEMA);
    let run = reader.read_run_spec().unwrap_or_default();
    let (inputs, read_only) = reader.read_inputs();
    let (outputs, _) = reader.read_outputs();
    let env = reader.read_env(&settings);
    let workdir = reader.read_workdir(&settings);
    reader.check_setup(&settings);
    reader.require_fixed_limits(&settings, "a service");
    let (readiness_probe, ready_timeout) = reader.read_readiness(&ports);
    let liveness = reader.read_liveness(&ports);
    let dependencies;
    (dependencies, spans.dependencies) = reader.take_dependencies(&run, &env);
    // A permanent directory keeps the service's data, and without jobs there is no task that could miss any.
    let can_restart = matches!(workdir, Some(Workdir::Path(_))) || !job_names.has_jobs();
    let service = ServiceSettings {
        ports,
        min_ready,
        readiness_probe,
        ready_timeout,
        liveness,
        stop_signal,
        stop_timeout,
        state: is_stateful.or(can_restart.then_some(false)).into(),
    };
    // For `--reuse`, a field that is added here must also be hashed in the engine's `service_identity`.
    let job = Job {
        name,
        run,
        values: JobValues::Array(TaskArray {
            axes: vec![replica_numbers],
            is_linked: false,
            selected_positions: Vec::new(),
        }),
        inputs,
        read_only,
        outputs,
        env,
        interpreter: settings.builder.job.interpreter,
        script_rules: reader.script_rules(ScriptRules::Sh),
        setup: settings.builder.job.setup,
        limits: Limits { request: settings.builder.job.limits.request, ..Limits::default() },
        retries: Some(max_restarts),
        retry_wait: Some(restart_delay),
        dependencies,
        service: Some(service),
        ..Job::default()
    };
    Some(reader.build(JobBuilder { job, workdir, ..JobBuilder::default() }, spans, initial_error_count))
}

/// Returns the names of a service's ports without validating them. Errors are reported later, by [`read_ports`].
pub(super) fn peek_port_names(service: &DeValue<'_>) -> Vec<String> {
    match service.as_table().and_then(|table| table.get("ports")).map(Spanned::get_ref) {
        Some(DeValue::Array(names)) => {
            names.iter().filter_map(|name| Some(name.get_ref().as_str()?.to_owned())).collect()
        }
        Some(DeValue::Table(ports)) => ports.keys().map(|name| name.get_ref().to_string()).collect(),
        _ => Vec::new(),
    }
}

fn read_ports(section: &mut SectionReader<'_, '_>) -> Vec<ServicePort> {
    const PORTS_HINT: &str = "use ports = [\"http\"], or { http = 8080 } for fixed port numbers";
    let Some(value) = section.value("ports") else { return Vec::new() };
    // The name, span and number of each port. The array form has no numbers.
    let declarations: Vec<(String, std::ops::Range<usize>, Option<&DeValue<'_>>)> = match value.get_ref() {
        DeValue::Array(names) => {
            let to_declaration = |name: &Spanned<DeValue<'_>>| {
                (name.get_ref().as_str().unwrap_or_default().to_owned(), name.span(), None)
            };
            names.iter().map(to_declaration).collect()
        }
        DeValue::Table(ports) => ports
            .iter()
            .map(|(name, number)| (name.get_ref().to_string(), name.span(), Some(number.get_ref())))
            .collect(),
        _ => {
            section.reject_value("ports", "ports must be an array or a table", PORTS_HINT);
            return Vec::new();
        }
    };
    let mut ports: Vec<ServicePort> = Vec::new();
    for (name, span, number) in declarations {
        let is_valid_name = name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        if !is_valid_name || ports.iter().any(|port| port.name == name) {
            let (message, hint) = if name.is_empty() {
                ("port has no name".to_owned(), PORTS_HINT)
            } else {
                (
                    format!("invalid or duplicate port name '{}'", shorten(&name)),
                    "use a unique name of lowercase letters, digits and '_'",
                )
            };
            section.errors().add(span.clone(), message, hint);
        }
        // Port number 0 stands for any free port, and `None` for an invalid number.
        let number = match number {
            None => Some(0),
            Some(value) if value.as_str() == Some("any") => Some(0),
            Some(value) => {
                integer_value(value).and_then(|number| u16::try_from(number).ok()).filter(|number| *number > 0)
            }
        };
        if number.is_none() {
            section.errors().add(span, "a port must be a number from 1 to 65535, or \"any\"", "");
        }
        ports.push(ServicePort { name, number: number.unwrap_or(0) });
    }
    ports
}

/// Reads the `restart` key. Returns the maximum number of consecutive restarts, and the delay before the first one.
fn read_restart(section: &mut SectionReader<'_, '_>, default_max_restarts: u32) -> (u32, Duration) {
    match section.value("restart") {
        None => (default_max_restarts, DEFAULT_RESTART_DELAY),
        Some(value) if value.get_ref().as_table().is_some() => {
            let table = SectionReader::open_value(&RESTART_SCHEMA, value, section.errors());
            let Some(mut table) = table else { return (default_max_restarts, DEFAULT_RESTART_DELAY) };
            let max_restarts = table.integer("max", 0..=MAX_RESTARTS).unwrap_or(default_max_restarts);
            (max_restarts, table.duration("wait").unwrap_or(DEFAULT_RESTART_DELAY))
        }
        Some(_) => {
            (section.integer("restart", 0..=MAX_RESTARTS).unwrap_or(default_max_restarts), DEFAULT_RESTART_DELAY)
        }
    }
}

/// Reads the `stop` key. Returns the stop signal, and the grace period before SIGKILL.
fn read_stop(section: &mut SectionReader<'_, '_>) -> (i32, Duration) {
    let parse_signal = |text: &str| {
        let name = text.to_ascii_uppercase();
        let signal_entry = STOP_SIGNALS.iter().find(|(signal, _)| name.trim_start_matches("SIG") == *signal);
        signal_entry.map(|(_, number)| *number).ok_or_else(|| {
            let suggestion = closest_match(&name, STOP_SIGNALS.iter().map(|(name, _)| *name)).unwrap_or("TERM");
            ValueError::new("unsupported stop signal", format!("did you mean \"{suggestion}\"?"))
        })
    };
    let default_signal = STOP_SIGNALS[0].1;
    match section.value("stop") {
        None => (default_signal, DEFAULT_STOP_TIMEOUT),
        Some(value) if value.get_ref().as_table().is_some() => {
            let table = SectionReader::open_value(&STOP_SCHEMA, value, section.errors());
            let Some(mut table) = table else { return (default_signal, DEFAULT_STOP_TIMEOUT) };
            (
                table.parse_with("signal", parse_signal).unwrap_or(default_signal),
                table.duration("grace").unwrap_or(DEFAULT_STOP_TIMEOUT),
            )
        }
        Some(_) => (section.parse_with("stop", parse_signal).unwrap_or(default_signal), DEFAULT_STOP_TIMEOUT),
    }
}

/// The keys that the `ready` and `liveness` tables have in common, before their placeholders are parsed.
struct RawProbe {
    /// Name of the port to connect to.
    port: Option<String>,
    http_path: Option<String>,
    /// The expected HTTP status code, or 0 to accept any code from 200 to 399.
    expected_status: u16,
    command: Option<Vec<Spanned<String>>>,
    shell: Option<String>,
}

impl RawProbe {
    fn read(table: &mut SectionReader<'_, '_>) -> Self {
        Self {
            port: table.string("port"),
            http_path: table.parse_with("http", |path| {
                if path.starts_with('/') && !path.contains(char::is_whitespace) {
                    Ok(path.to_owned())
                } else {
                    Err(ValueError::new("not a URL path", "expected a path such as \"/health\""))
                }
            }),
            expected_status: table.integer("status", 100..=599).unwrap_or(0) as u16,
            command: table.command_args("command"),
            shell: table.string("shell"),
        }
    }
}

impl JobReader<'_, '_, '_> {
    /// Reads the `ready` key. Returns the readiness probe, and the time within which a replica must pass it.
    fn read_readiness(&mut self, ports: &[ServicePort]) -> (ServiceProbe<RunSpec>, Duration) {
        let default_probe =
            || ports.first().map_or(ServiceProbe::Started, |port| ServiceProbe::Connect(port.name.clone()));
        let Some(value) = self.section.value("ready") else { return (default_probe(), DEFAULT_READY_TIMEOUT) };
        let table = SectionReader::open_value(&READY_SCHEMA, value, self.section.errors());
        let Some(mut table) = table else { return (default_probe(), DEFAULT_READY_TIMEOUT) };
        let raw_probe = RawProbe::read(&mut table);
        let timeout = table.timeout("timeout").unwrap_or(DEFAULT_READY_TIMEOUT);
        (self.parse_probe(raw_probe, value, ports).unwrap_or_else(default_probe), timeout)
    }

    fn read_liveness(&mut self, ports: &[ServicePort]) -> Option<LivenessProbe<RunSpec>> {
        let value = self.section.value("liveness")?;
        let mut table = SectionReader::open_value(&LIVENESS_SCHEMA, value, self.section.errors())?;
        let interval = table.timeout("interval").unwrap_or(DEFAULT_LIVENESS_INTERVAL);
        let failure_threshold = table.integer("failure_threshold", 1..=1_000).unwrap_or(DEFAULT_FAILURE_THRESHOLD);
        let raw_probe = RawProbe::read(&mut table);
        let default_probe = || ports.first().map(|port| ServiceProbe::Connect(port.name.clone()));
        let probe = self.parse_probe(raw_probe, value, ports).or_else(default_probe);
        if probe.is_none() {
            self.report(
                value.span(),
                "the liveness check has no port to connect to",
                "add a 'command' or 'shell' key to the check, or add 'ports' to the service",
            );
        }
        Some(LivenessProbe { probe: probe?, interval, failure_threshold })
    }

    /// Reports that a probe uses `{replica}`. All replicas share one probe, so the placeholder has no value there.
    fn report_replica_in_probe(&mut self, span: Range<usize>) {
        self.report(
            span,
            "a check cannot use {replica}",
            "add env = { REPLICA = \"{replica}\" } to the service, and use $REPLICA in a 'shell' check",
        );
    }

    /// Validates a probe and parses its placeholders. Returns `None` if the table defines no probe, or if an error was
    /// reported.
    fn parse_probe(
        &mut self,
        raw_probe: RawProbe,
        value: &Spanned<DeValue<'_>>,
        ports: &[ServicePort],
    ) -> Option<ServiceProbe<RunSpec>> {
        let RawProbe { port, http_path, expected_status, command, shell } = raw_probe;
        let span = value.span();
        let is_kind_present = [http_path.is_some() || port.is_some(), command.is_some(), shell.is_some()];
        if is_kind_present.iter().filter(|is_present| **is_present).count() > 1 {
            self.report(
                span,
                "a check cannot combine 'command', 'shell' and a network probe ('port' or 'http')",
                "keep only one of the three",
            );
            return None;
        }
        // The replica number is a service's only value.
        let uses_replica = |template: &Template| template.value_placeholder_count() > 0;
        if http_path.as_ref().is_some_and(|path| path.contains("{replica}")) {
            self.report_replica_in_probe(span);
            return None;
        }
        if let Some(args) = command {
            let args: Option<Vec<_>> = args.iter().map(|arg| self.parse_template(arg.get_ref(), arg.span())).collect();
            let args = args.filter(|args| !args.is_empty())?;
            if args.iter().any(uses_replica) {
                self.report_replica_in_probe(span);
            }
            return Some(ServiceProbe::Command(RunSpec::Command(args)));
        }
        if let Some(script) = shell {
            let script = self.parse_script(&script, span.clone())?;
            if uses_replica(script.template()) {
                self.report_replica_in_probe(span);
            }
            return Some(ServiceProbe::Command(RunSpec::Shell(script)));
        }
        if http_path.is_none() && port.is_none() {
            return None;
        }
        let port_name = port.as_deref().or_else(|| ports.first().map(|port| port.name.as_str()));
        let Some(port) = port_name.filter(|name| ports.iter().any(|port| port.name == *name)) else {
            match port {
                Some(port) => {
                    self.report(span, format!("the service has no port '{}'", shorten(&port)), "add it to ports");
                }
                None => self.report(span, "the service has no ports", "add ports = [\"http\"]"),
            }
            return None;
        };
        let port = port.to_owned();
        Some(http_path.map_or(ServiceProbe::Connect(port.clone()), |path| ServiceProbe::Http {
            port,
            path,
            expected_status,
        }))
    }
}
