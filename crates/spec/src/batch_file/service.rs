//! One `[[service]]` of a batch file: a command that runs as long as jobs need it.

use std::time::Duration;

use titan_config::ValueError;
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{Problems, Rules, Section, whole};
use titan_proto::service::Port;
use toml::Spanned;
use toml::de::DeValue;

use super::Entry;
use super::axis::Axis;
use super::job::{self, Reader};
use super::names::Others;
use super::settings::Settings;
use crate::batch::service::{Alive, Check, Service};
use crate::batch::{Array, Job, JobBuilder, Run, Set, Values};

const SERVICE: Rules = Rules {
    name: "[[service]]",
    keys: &[
        "name",
        "command",
        "shell",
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
    aliases: &[("enough", "min_ready"), ("alive", "liveness"), ("keep", "outputs")],
    instead_of: &[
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

const READY: Rules = Rules {
    name: "ready",
    keys: &["port", "http", "status", "command", "shell", "timeout"],
    aliases: &[],
    instead_of: &[("tcp", "port"), ("path", "http"), ("url", "http")],
};
const ALIVE: Rules = Rules {
    name: "liveness",
    keys: &["port", "http", "status", "command", "shell", "interval", "failure_threshold"],
    aliases: &[("every", "interval"), ("tries", "failure_threshold")],
    instead_of: &[("tcp", "port"), ("path", "http"), ("url", "http"), ("retries", "failure_threshold")],
};
const RESTART: Rules = Rules {
    name: "restart",
    keys: &["max", "wait"],
    aliases: &[("most", "max")],
    instead_of: &[("times", "max"), ("backoff", "wait")],
};
const STOP: Rules =
    Rules { name: "stop", keys: &["signal", "grace"], aliases: &[], instead_of: &[("timeout", "grace")] };

/// Axis by which replicas are told apart.
const REPLICA: &str = "replica";
/// Most replicas of a service.
const MAX_REPLICAS: u32 = 1_000;
/// Restarts in a row for services that run until somebody stops them: as good as for ever.
const RESTARTS_ALONE: u32 = 1_000_000;
/// Restarts in a row that are tried while jobs wait, and the wait before the first.
const RESTARTS: u32 = 5;
const RESTART_WAIT: Duration = Duration::from_secs(1);
/// Time by default until a replica is ready.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// Time by default between two checks whether it is alive, and number of failures in a row that end it.
const ALIVE_EVERY: Duration = Duration::from_secs(10);
const ALIVE_TRIES: u32 = 3;
/// Time by default between the signal that asks it to end and SIGKILL.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// Signals that can ask a replica to end.
const SIGNALS: [(&str, i32); 8] =
    [("TERM", 15), ("INT", 2), ("QUIT", 3), ("HUP", 1), ("USR1", 10), ("USR2", 12), ("WINCH", 28), ("KILL", 9)];

/// Reads a service. Problems are reported and make it unsound, but what could be read of it is returned.
pub(super) fn read<'t>(
    value: &'t Spanned<DeValue<'t>>,
    others: &Others,
    defaults: &Settings,
    anchor: Anchor<'_>,
    problems: &mut Problems,
) -> Option<Entry> {
    let before = problems.count();
    let mut section = Section::open_value(&SERVICE, value, problems)?;
    let name = job::name(&mut section, "service has no name");
    let replicas = section.integer("replicas", 1..=MAX_REPLICAS).unwrap_or(1);
    let enough = section.integer("min_ready", 1..=replicas).unwrap_or(1);
    // What a job may take, and how often it is tried, says nothing of services.
    let mut shared = Settings { env: defaults.env.clone(), ..Settings::default() };
    shared.builder.job.setup.clone_from(&defaults.builder.job.setup);
    shared.builder.job.request.wanted.clone_from(&defaults.builder.job.request.wanted);
    let shared = shared.read(&mut section);
    let is_stateful = section.boolean("stateful").unwrap_or_default();
    let ports = ports(&mut section);
    let (restarts, restart_wait) = restart(&mut section, if others.has_jobs() { RESTARTS } else { RESTARTS_ALONE });
    let (stop_signal, stop_within) = stop(&mut section);
    let set = Set::Range { first: 1, step: 1, count: replicas.into() };
    let axes = vec![Axis { name: REPLICA.to_owned(), set: set.clone() }];
    let own = Some(ports.iter().map(|port| port.name.clone()).collect());
    let mut reader = Reader { section, others, anchor, axes, own };
    let mut places = reader.places(&SERVICE);
    let run = reader.run().unwrap_or_default();
    let inputs = reader.inputs();
    let outputs = reader.outputs();
    let env = reader.variables(&shared);
    let workdir = reader.workdir(&shared);
    reader.check_setup(&shared);
    let (ready, ready_within) = reader.ready(&ports);
    let alive = reader.alive(&ports);
    let after;
    (after, places.after) = reader.after(&run, &env);
    let service = Service { ports, enough, ready, ready_within, alive, stop_signal, stop_within, is_stateful };
    let job = Job {
        name,
        run,
        values: Values::Array(Array { axes: vec![set], is_linked: false, only: None }),
        inputs,
        outputs,
        env,
        setup: shared.builder.job.setup,
        request: shared.builder.job.request,
        retries: Some(restarts),
        retry_wait: Some(restart_wait),
        after,
        service: Some(service),
        ..Job::default()
    };
    Some(reader.build(JobBuilder { job, workdir, ..JobBuilder::default() }, places, before))
}

/// Returns the names of a service's ports, as far as they can be read. Whoever reads the service itself notes what is wrong.
pub(super) fn port_names(service: &DeValue<'_>) -> Vec<String> {
    match service.as_table().and_then(|table| table.get("ports")).map(Spanned::get_ref) {
        Some(DeValue::Array(names)) => {
            names.iter().filter_map(|name| Some(name.get_ref().as_str()?.to_owned())).collect()
        }
        Some(DeValue::Table(ports)) => ports.keys().map(|name| name.get_ref().to_string()).collect(),
        _ => Vec::new(),
    }
}

fn ports(section: &mut Section<'_, '_>) -> Vec<Port> {
    const REMEDY: &str = "use ports = [\"http\"], or { http = 8080 } for fixed port numbers";
    let Some(value) = section.value("ports") else { return Vec::new() };
    let named: Vec<(String, std::ops::Range<usize>, Option<&DeValue<'_>>)> = match value.get_ref() {
        DeValue::Array(names) => {
            let name = |name: &Spanned<DeValue<'_>>| {
                (name.get_ref().as_str().unwrap_or_default().to_owned(), name.span(), None)
            };
            names.iter().map(name).collect()
        }
        DeValue::Table(ports) => ports
            .iter()
            .map(|(name, number)| (name.get_ref().to_string(), name.span(), Some(number.get_ref())))
            .collect(),
        _ => {
            section.refuse("ports", "ports must be an array or a table", REMEDY);
            return Vec::new();
        }
    };
    let mut ports: Vec<Port> = Vec::new();
    for (name, place, number) in named {
        let is_name = name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        if !is_name || ports.iter().any(|port| port.name == name) {
            let (message, remedy) = match name.is_empty() {
                true => ("port has no name".to_owned(), REMEDY),
                false => (
                    format!("invalid or duplicate port name '{}'", shorten(&name)),
                    "use a unique name of lowercase letters, digits and '_'",
                ),
            };
            section.problems().add(place.clone(), message, remedy);
        }
        let number = match number {
            None => Some(0),
            Some(value) if value.as_str() == Some("any") => Some(0),
            Some(value) => whole(value).and_then(|number| u16::try_from(number).ok()).filter(|number| *number > 0),
        };
        if number.is_none() {
            section.problems().add(place, "a port must be a number from 1 to 65535, or \"any\"", "");
        }
        ports.push(Port { name, number: number.unwrap_or(0) });
    }
    ports
}

/// Returns how often in a row a replica is started again, `usual` if nothing is said, and the wait before the first time.
fn restart(section: &mut Section<'_, '_>, usual: u32) -> (u32, Duration) {
    match section.value("restart") {
        None => (usual, RESTART_WAIT),
        Some(value) if value.get_ref().as_table().is_some() => {
            let table = Section::open_value(&RESTART, value, section.problems());
            let Some(mut table) = table else { return (usual, RESTART_WAIT) };
            let most = table.integer("max", 0..=RESTARTS_ALONE).unwrap_or(usual);
            (most, table.duration("wait").unwrap_or(RESTART_WAIT))
        }
        Some(_) => (section.integer("restart", 0..=RESTARTS_ALONE).unwrap_or(usual), RESTART_WAIT),
    }
}

fn stop(section: &mut Section<'_, '_>) -> (i32, Duration) {
    let signal = |text: &str| {
        let name = text.to_ascii_uppercase();
        let found = SIGNALS.iter().find(|(signal, _)| name.trim_start_matches("SIG") == *signal);
        found.map(|(_, number)| *number).ok_or_else(|| {
            let near = nearest(&name, SIGNALS.iter().map(|(name, _)| *name)).unwrap_or("TERM");
            ValueError::new("unsupported stop signal", format!("did you mean \"{near}\"?"))
        })
    };
    let usual = SIGNALS[0].1;
    match section.value("stop") {
        None => (usual, STOP_WITHIN),
        Some(value) if value.get_ref().as_table().is_some() => {
            let table = Section::open_value(&STOP, value, section.problems());
            let Some(mut table) = table else { return (usual, STOP_WITHIN) };
            (table.parsed("signal", signal).unwrap_or(usual), table.duration("grace").unwrap_or(STOP_WITHIN))
        }
        Some(_) => (section.parsed("stop", signal).unwrap_or(usual), STOP_WITHIN),
    }
}

/// What a table says of a check, before its texts are parsed.
struct Said {
    port: Option<String>,
    http: Option<String>,
    status: u16,
    command: Option<Vec<Spanned<String>>>,
    shell: Option<String>,
}

impl Said {
    fn of(table: &mut Section<'_, '_>) -> Self {
        Self {
            port: table.string("port"),
            http: table.parsed("http", |path| match path.starts_with('/') && !path.contains(char::is_whitespace) {
                true => Ok(path.to_owned()),
                false => Err(ValueError::new("not a URL path", "expected a path such as \"/health\"")),
            }),
            status: table.integer("status", 100..=599).unwrap_or(0) as u16,
            command: table.words("command"),
            shell: table.string("shell"),
        }
    }
}

impl Reader<'_, '_, '_> {
    fn ready(&mut self, ports: &[Port]) -> (Check, Duration) {
        let usual = || ports.first().map_or(Check::Started, |port| Check::Connect(port.name.clone()));
        let Some(value) = self.section.value("ready") else { return (usual(), READY_WITHIN) };
        let table = Section::open_value(&READY, value, self.section.problems());
        let Some(mut table) = table else { return (usual(), READY_WITHIN) };
        let said = Said::of(&mut table);
        let within = table.timeout("timeout").unwrap_or(READY_WITHIN);
        (self.check(said, value, ports).unwrap_or_else(usual), within)
    }

    fn alive(&mut self, ports: &[Port]) -> Option<Alive> {
        let value = self.section.value("liveness")?;
        let mut table = Section::open_value(&ALIVE, value, self.section.problems())?;
        let every = table.timeout("interval").unwrap_or(ALIVE_EVERY);
        let tries = table.integer("failure_threshold", 1..=1_000).unwrap_or(ALIVE_TRIES);
        let said = Said::of(&mut table);
        let usual = || ports.first().map(|port| Check::Connect(port.name.clone()));
        let check = self.check(said, value, ports).or_else(usual);
        if check.is_none() {
            self.note(
                value.span(),
                "the liveness check has no port to connect to",
                "add a 'command' or 'shell' key to the check, or add 'ports' to the service",
            );
        }
        Some(Alive { check: check?, every, tries })
    }

    /// Returns the check that a table describes. None: it describes none, or what is wrong with it was noted.
    fn check(&mut self, said: Said, value: &Spanned<DeValue<'_>>, ports: &[Port]) -> Option<Check> {
        let Said { port, http, status, command, shell } = said;
        let place = value.span();
        let kinds = [http.is_some() || port.is_some(), command.is_some(), shell.is_some()];
        if kinds.iter().filter(|is_given| **is_given).count() > 1 {
            self.note(
                place,
                "a check cannot combine 'command', 'shell' and a network probe ('port' or 'http')",
                "keep only one of the three",
            );
            return None;
        }
        if let Some(words) = command {
            let words: Option<Vec<_>> = words.iter().map(|word| self.parse(word.get_ref(), word.span())).collect();
            return words.filter(|words| !words.is_empty()).map(|words| Check::Run(Run::Command(words)));
        }
        if let Some(line) = shell {
            return self.shell_line(&line, place).map(|line| Check::Run(Run::Shell(line)));
        }
        if http.is_none() && port.is_none() {
            return None;
        }
        let named = port.as_deref().or_else(|| ports.first().map(|port| port.name.as_str()));
        let Some(port) = named.filter(|name| ports.iter().any(|port| port.name == *name)) else {
            match port {
                Some(port) => {
                    self.note(place, format!("the service has no port '{}'", shorten(&port)), "add it to ports");
                }
                None => self.note(place, "the service has no ports", "add ports = [\"http\"]"),
            }
            return None;
        };
        let port = port.to_owned();
        Some(http.map_or(Check::Connect(port.clone()), |path| Check::Http { port, path, status }))
    }
}
