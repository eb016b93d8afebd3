//! Parses the `[[host]]` tables, and the `[defaults]` table that applies to all hosts.
//!
//! A `[[host]]` table defines either one host or a pool: a group of hosts that Slurm or Kubernetes allocates on demand.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use titan_proto::command::SCRATCH_DIR_ENV;

use super::srun_options::parse_srun_options;
use super::{Advertise, ConnectionMethod, Host, Trust};
use crate::ValueError;
use crate::cluster::destination::Destination;
use crate::cluster::kubernetes::{self, Pod};
use crate::cluster::slots::{MAX_SLOTS, Slots};
use crate::cluster::slurm::{self, AllocationRequest, MAX_NODES};
use crate::text::shorten;
use crate::toml_file::{SectionReader, SectionSchema, check_no_nul, scalar_text, toml_quote};

/// The keys of `[[host]]`.
pub(super) const SCHEMA: SectionSchema = SectionSchema {
    name: "[[host]]",
    keys: &[
        "name",
        "ssh",
        "local",
        "command",
        "container",
        "slurm",
        "kubernetes",
        "nodes",
        "idle",
        "slots",
        "memory",
        "resources",
        "gpus",
        "labels",
        "env",
        "setup",
        "agent",
        "workdir",
        "scratch",
        "advertise",
    ],
    suggestions: &[
        ("host", "ssh"),
        ("hostname", "ssh"),
        ("address", "ssh"),
        ("destination", "ssh"),
        ("cores", "slots"),
        ("cpus", "slots"),
        ("jobs", "slots"),
        ("mem", "memory"),
        ("tags", "labels"),
        ("gpu", "use gpus = [0, 1]"),
        ("module", "setup"),
        ("docker", "use container = \"docker:NAME\""),
        ("podman", "use container = \"podman:NAME\""),
        ("k8s", "kubernetes"),
        ("image", "use kubernetes = { image = \"NAME\" }"),
        ("pods", "use kubernetes = { image = \"NAME\", pods = 4 }"),
        ("sbatch", "slurm"),
        ("srun", "slurm"),
        ("partition", "use slurm = \"-p NAME\""),
        ("time", "use slurm = \"-t 1h\""),
        ("cwd", "workdir"),
        ("tmpdir", "scratch"),
        ("port", "use ssh = \"HOST:PORT\" in each [[host]]"),
        ("user", "use ssh = \"USER@HOST\" in each [[host]]"),
        ("username", "use ssh = \"USER@HOST\" in each [[host]]"),
        ("login", "use ssh = \"USER@HOST\" in each [[host]]"),
        ("key", "set IdentityFile in ~/.ssh/config"),
        ("keyfile", "set IdentityFile in ~/.ssh/config"),
        ("identity_file", "set IdentityFile in ~/.ssh/config"),
        ("jump", "set ProxyJump in ~/.ssh/config"),
        ("proxy_jump", "set ProxyJump in ~/.ssh/config"),
        ("jump_hosts", "set ProxyJump in ~/.ssh/config"),
        (
            "password",
            "passwords are not supported: use an SSH key, or open the connection yourself and set control = \"user\" \
             in [ssh]",
        ),
    ],
};

/// The keys of `[defaults]`.
pub(super) const DEFAULTS_SCHEMA: SectionSchema = SectionSchema {
    name: "[defaults]",
    keys: &["slots", "memory", "env", "setup", "workdir", "scratch"],
    suggestions: SCHEMA.suggestions,
};

/// The keys that select a connection method. A host has exactly one of them, or both `ssh` and `slurm`.
const CONNECTION_KEYS: [&str; 6] = ["ssh", "local", "command", "container", "slurm", "kubernetes"];
/// Keys that an untrusted file may not set, because they run or upload a local program. A file is untrusted if Titan
/// auto-discovered it in the current directory ([`Trust::Found`]).
const TRUSTED_ONLY_KEYS: [&str; 5] = ["command", "container", "slurm", "kubernetes", "agent"];
/// Labels that Titan sets on every host, for use with `--where`.
const RESERVED_LABELS: [&str; 3] = ["name", "os", "arch"];
/// Maximum number of labels per host. Each label costs one comparison per task.
const MAX_LABELS: usize = 256;
/// Maximum count of one resource, far above what any real machine has.
const MAX_RESOURCE_COUNT: u32 = 1_000_000;
/// Maximum length of a host name, equal to the limit for DNS names.
const MAX_NAME_BYTES: usize = 253;

/// The settings that can appear both in `[defaults]` and in `[[host]]`. A host's own values take precedence.
#[derive(Debug, Default)]
pub(super) struct CommonHostSettings {
    slots: Option<u32>,
    memory: Option<u64>,
    env: BTreeMap<String, String>,
    setup: Option<String>,
    workdir: Option<PathBuf>,
    scratch: Option<String>,
}

impl CommonHostSettings {
    /// Reads the settings from a `[defaults]` or `[[host]]` table.
    pub(super) fn read(section: &mut SectionReader<'_, '_>) -> Self {
        Self {
            slots: section.integer("slots", 1..=MAX_SLOTS),
            memory: section.memory("memory"),
            env: section.env_vars("env").unwrap_or_default(),
            scratch: section.parse_with("scratch", parse_scratch),
            setup: section.parse_with("setup", |setup| check_no_nul(setup).map(|()| setup.to_owned())),
            workdir: section.path("workdir"),
        }
    }
}

fn parse_scratch(text: &str) -> Result<String, ValueError> {
    check_no_nul(text)?;
    if !text.starts_with('/') && !text.starts_with("~/") {
        return Err(ValueError::new(
            "not an absolute path",
            "use a path on the host, such as \"/scratch/ann\" or \"~/tmp\"",
        ));
    }
    Ok(text.to_owned())
}

/// Reads a `[[host]]` table, which defines one host or all hosts of a pool.
///
/// Returns `None` if errors prevent determining the host's connection method or name.
pub(super) fn read(
    section: &mut SectionReader<'_, '_>,
    defaults: &CommonHostSettings,
    trust: Trust,
) -> Option<Vec<Host>> {
    if trust == Trust::Found {
        // Combined with `ssh`, the `slurm` key is safe: its commands run on the login node, not locally.
        let uses_ssh = section.has_key("ssh");
        Trust::reject_untrusted_keys(
            section,
            TRUSTED_ONLY_KEYS.into_iter().filter(|key| !(uses_ssh && *key == "slurm")),
        );
    }
    add_user_and_port_hints(section);
    let overrides = CommonHostSettings::read(section);
    let labels = read_labels(section);
    let resources = section.resource_counts("resources", 0..=MAX_RESOURCE_COUNT).unwrap_or_default();
    let gpus = super::gpus::read(section);
    let agent = section.path("agent");
    let advertise = read_advertise(section);
    let explicit_name = section.parse_with("name", |name| check_name(name).map(|()| name.to_owned()));
    let pool_request = read_pool_request(section);
    let connection_method = read_connection_method(section, pool_request.as_ref())?;
    let name = match explicit_name {
        Some(name) => name,
        None if section.has_key("name") => return None,
        None => default_name(section, &connection_method)?,
    };
    let mut env = defaults.env.clone();
    env.extend(overrides.env);
    let setup = overrides.setup.or_else(|| defaults.setup.clone());
    if trust == Trust::Found && connection_method == ConnectionMethod::Local {
        // Both keys can execute code locally: `setup` is a script, and variables such as `LD_PRELOAD` load files.
        let code_executing_keys = [("env", !env.is_empty()), ("setup", setup.is_some())];
        for (key, _) in code_executing_keys.into_iter().filter(|(_, is_set)| *is_set) {
            // If the value came from `[defaults]`, report the error at the `local` key.
            let span = section.key_span(if section.has_key(key) { key } else { "local" });
            Trust::reject_untrusted(section.errors(), span, &format!("setting '{key}' for the local machine"));
        }
    }
    // The agent reads this setting from its environment.
    env.extend(overrides.scratch.or_else(|| defaults.scratch.clone()).map(|dir| (SCRATCH_DIR_ENV.to_owned(), dir)));
    let mut host = Host {
        name,
        reach: connection_method,
        slots: overrides.slots.or(defaults.slots).map_or(Slots::Cores, Slots::Exactly),
        memory: overrides.memory.or(defaults.memory),
        resources,
        labels,
        env,
        setup,
        agent,
        workdir: overrides.workdir.or_else(|| defaults.workdir.clone()),
        advertise,
    };
    if let Some(devices) = gpus {
        host.set_gpus(devices);
    }
    Some(match pool_request {
        Some(PoolRequest::Slurm(mut srun_options, node_count)) => {
            // The `ssh` key of a Slurm pool names the login node from which the nodes are allocated.
            srun_options.node.login_node = host.reach.destination();
            srun_options.hosts(&host, node_count)
        }
        Some(PoolRequest::Kubernetes(pod)) => pod.hosts(&host),
        None => vec![host],
    })
}

/// Returns the span of the host's name, or of the value from which the name was derived.
pub(super) fn name_span(section: &SectionReader<'_, '_>) -> Range<usize> {
    let key = ["name"].iter().chain(&CONNECTION_KEYS).find(|key| section.has_key(key));
    key.map_or_else(|| section.span(), |key| section.value_span(key))
}

/// Improves the "unknown key" errors for `user` and `port` by suggesting the equivalent `ssh` destination.
fn add_user_and_port_hints(section: &mut SectionReader<'_, '_>) {
    const USER_KEYS: [&str; 3] = ["user", "username", "login"];
    let get_text = |key: &str| section.value(key).and_then(|value| scalar_text(value.get_ref()));
    let Some(Ok(destination)) = get_text("ssh").map(|text| Destination::parse(&text)) else { return };
    let user = USER_KEYS.iter().find_map(|key| get_text(key)).or(destination.user);
    let port = get_text("port").and_then(|port| port.parse().ok()).or(destination.port);
    let suggestion = Destination { user, port, host: destination.host }.to_string();
    if Destination::parse(&suggestion).is_err() {
        return;
    }
    for key in USER_KEYS.iter().chain(&["port"]).filter(|key| section.has_key(key)).collect::<Vec<_>>() {
        section.set_unknown_key_hint(key, format!("remove this key and use ssh = {}", toml_quote(&suggestion)));
    }
}

fn read_advertise(section: &mut SectionReader<'_, '_>) -> Option<Advertise> {
    let is_pool = section.has_key("slurm") || section.has_key("kubernetes");
    if section.has_key("advertise") && is_pool && !section.has_key("ssh") {
        let span = section.key_span("advertise");
        let kind = if section.has_key("slurm") { "Slurm" } else { "Kubernetes" };
        section.errors().add(span, format!("'advertise' does not apply to {kind} hosts"), "remove this key");
        return None;
    }
    section.parse_with("advertise", Advertise::parse)
}

/// The allocation request of a `[[host]]` table that defines a pool.
enum PoolRequest {
    /// The `srun` options and the number of nodes.
    Slurm(AllocationRequest, u32),
    Kubernetes(Pod),
}

fn read_pool_request(section: &mut SectionReader<'_, '_>) -> Option<PoolRequest> {
    let node_count = section.integer("nodes", 1..=MAX_NODES);
    let idle_timeout = section.duration("idle");
    let is_slurm = section.has_key("slurm");
    let is_kubernetes = section.has_key("kubernetes");
    let mut reject_key = |key: &str, applies_to: &str, hint: &str| {
        let span = section.key_span(key);
        section.errors().add(span, format!("'{key}' only applies to {applies_to} hosts"), hint);
    };
    match (is_slurm, is_kubernetes) {
        (false, true) if node_count.is_some() => reject_key("nodes", "Slurm", "set 'pods' inside 'kubernetes'"),
        (false, false) => {
            let hint = "add slurm = \"-p NAME\", or remove this key";
            node_count.inspect(|_| reject_key("nodes", "Slurm", hint));
            idle_timeout.inspect(|_| reject_key("idle", "Slurm and Kubernetes", hint));
        }
        _ => {}
    }
    if let Some(pod) = super::pod_settings::read(section) {
        return Some(PoolRequest::Kubernetes(Pod { idle: idle_timeout.unwrap_or(pod.idle), ..pod }));
    }
    let mut srun_options = section.parse_with("slurm", parse_srun_options)?;
    srun_options.node.idle = idle_timeout.unwrap_or(srun_options.node.idle);
    let node_count = node_count.unwrap_or_else(|| srun_options.max_nodes());
    Some(PoolRequest::Slurm(srun_options, node_count))
}

fn read_connection_method(
    section: &mut SectionReader<'_, '_>,
    pool_request: Option<&PoolRequest>,
) -> Option<ConnectionMethod> {
    let present_keys: Vec<_> = CONNECTION_KEYS.into_iter().filter(|key| section.has_key(key)).collect();
    match present_keys[..] {
        ["ssh"] => read_ssh(section),
        ["local"] => read_local(section),
        ["command"] => read_command(section),
        ["container"] => section.parse_with("container", parse_container).map(ConnectionMethod::Command),
        // Here `ssh` names the login node of a Slurm pool. `pool_request` is `None` if the `slurm` value was invalid.
        ["ssh", "slurm"] => {
            let connection_method = read_ssh(section);
            pool_request.and(connection_method)
        }
        ["slurm" | "kubernetes"] => pool_request.map(|request| match request {
            PoolRequest::Slurm(srun_options, _) => ConnectionMethod::Slurm(srun_options.node.clone()),
            PoolRequest::Kubernetes(pod) => ConnectionMethod::Kubernetes(pod.clone()),
        }),
        [] => {
            let span = section.span();
            let hint = "add ssh = \"alias\", local = true, or command = [\"docker\", \"exec\", \"-i\", \"c1\", \"sh\"]";
            section.errors().add(span, "host has no connection method", hint);
            None
        }
        [first, second, ..] => {
            let span = section.key_span(second);
            let message = format!("a host cannot have both '{first}' and '{second}'");
            section.errors().add(span, message, "remove one key, or define two hosts");
            None
        }
        // Unreachable, because each single key is handled above.
        [_] => None,
    }
}

fn read_ssh(section: &mut SectionReader<'_, '_>) -> Option<ConnectionMethod> {
    let text = section.string("ssh")?;
    Destination::parse(&text)
        .map(ConnectionMethod::from)
        .map_err(|error| section.reject_value("ssh", error.to_string(), ""))
        .ok()
}

fn read_local(section: &mut SectionReader<'_, '_>) -> Option<ConnectionMethod> {
    if section.boolean("local")? {
        return Some(ConnectionMethod::Local);
    }
    section.reject_value("local", "host has no connection method", "set local = true or ssh = \"alias\"");
    None
}

/// Parses `docker:NAME`, `podman:NAME` or `kubectl:[NAMESPACE/]POD` into the command that starts a shell in that
/// container.
fn parse_container(text: &str) -> Result<Vec<String>, ValueError> {
    let hint = "expected \"docker:NAME\", \"podman:NAME\" or \"kubectl:NAMESPACE/POD\"";
    let (engine, name) = text.split_once(':').ok_or(ValueError::new("missing container engine", hint))?;
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
    };
    let args = match (engine, name.split_once('/')) {
        ("docker" | "podman", None) if is_name(name) => vec![engine, "exec", "-i", name, "sh"],
        ("kubectl", None) if is_name(name) => vec!["kubectl", "exec", "-i", name, "--", "sh"],
        ("kubectl", Some((namespace, pod))) if is_name(namespace) && is_name(pod) => {
            vec!["kubectl", "exec", "-i", "-n", namespace, pod, "--", "sh"]
        }
        ("docker" | "podman" | "kubectl", _) => return Err(ValueError::new("invalid container name", hint)),
        _ => {
            return Err(ValueError::new(
                "unknown container engine",
                format!("{hint}, or use command = [\"…\", \"sh\"]"),
            ));
        }
    };
    Ok(args.into_iter().map(str::to_owned).collect())
}

fn read_command(section: &mut SectionReader<'_, '_>) -> Option<ConnectionMethod> {
    let args = section.command_args("command")?;
    if args.first().is_none_or(|program| program.get_ref().is_empty()) {
        section.reject_value(
            "command",
            "command must start with a program",
            "for example [\"docker\", \"exec\", \"-i\", \"c1\", \"sh\"]",
        );
        return None;
    }
    for arg in &args {
        if let Err(error) = check_no_nul(arg.get_ref()) {
            section.errors().add(arg.span(), format!("invalid argument: {error}"), "");
        }
    }
    Some(ConnectionMethod::Command(args.into_iter().map(toml::Spanned::into_inner).collect()))
}

/// Derives a name for a host that has no `name` key.
///
/// For an ssh host, this is the destination. For a command, it is the last argument that is not a shell or an option.
fn default_name(section: &mut SectionReader<'_, '_>, connection_method: &ConnectionMethod) -> Option<String> {
    let name = match connection_method {
        ConnectionMethod::Local | ConnectionMethod::Deputy(_) => super::LOCAL_NAME,
        ConnectionMethod::Slurm(_) => slurm::NAME,
        ConnectionMethod::Kubernetes(_) => kubernetes::NAME,
        ConnectionMethod::Ssh { destination, .. } => destination,
        ConnectionMethod::Command(args) => args.iter().rev().find(|arg| !is_shell_or_option(arg)).or(args.last())?,
    };
    if check_name(name).is_err() {
        let span = name_span(section);
        let message = format!("'{}' is not a valid host name", shorten(name));
        section.errors().add(span, message, "add name = \"…\"");
        return None;
    }
    Some(name.to_owned())
}

fn is_shell_or_option(arg: &str) -> bool {
    let name = arg.rsplit('/').next().unwrap_or(arg);
    arg.starts_with('-') || ["sh", "ash", "bash", "dash", "zsh"].contains(&name)
}

/// Rejects names that cannot be passed to `--hosts` or printed safely.
fn check_name(name: &str) -> Result<(), ValueError> {
    let has_slot_count_prefix =
        name.split_once('/').is_some_and(|(slots, _)| slots.bytes().all(|b| b.is_ascii_digit()));
    let (message, hint) = match name {
        "" => ("the name is empty", ""),
        _ if name.len() > MAX_NAME_BYTES => ("the name is too long", ""),
        _ if name.starts_with('-') => ("the name starts with '-'", "it would be parsed as an option"),
        _ if name.chars().any(char::is_control) => ("the name contains a control character", ""),
        _ if name.contains(',') => ("the name contains a comma", "--hosts uses commas to separate hosts"),
        _ if name == ":" => ("the name is reserved for the local machine", "choose another name"),
        _ if has_slot_count_prefix => {
            ("the name has the form NUMBER/TEXT", "--hosts would read the number as a slot count")
        }
        _ if name.trim() != name => ("the name starts or ends with whitespace", ""),
        _ => return Ok(()),
    };
    Err(ValueError::new(message, hint))
}

/// Reads the `labels` key. Drops duplicate labels, and records an error for each invalid label.
fn read_labels(section: &mut SectionReader<'_, '_>) -> Vec<String> {
    let entries = section.name_list("labels").unwrap_or_default();
    if entries.len() > MAX_LABELS {
        section.reject_value("labels", format!("a host cannot have more than {MAX_LABELS} labels"), "");
        return Vec::new();
    }
    let mut labels: Vec<String> = Vec::new();
    for label in entries {
        let span = label.span();
        let label = label.into_inner();
        if let Err((message, hint)) = check_label(&label) {
            section.errors().add(span, format!("label '{}' {message}", shorten(&label)), hint);
        } else if !labels.contains(&label) {
            labels.push(label);
        }
    }
    labels
}

/// Rejects reserved labels, and labels that cannot be expressed in the `--where A,!B,k=v` syntax. The error is a
/// message and a hint.
fn check_label(label: &str) -> Result<(), (&'static str, &'static str)> {
    let key = label.split('=').next().unwrap_or_default();
    if key.is_empty() {
        return Err(("has no name", "expected a label such as \"audio\" or \"site=lab\""));
    }
    if label.starts_with('!') || label.contains(',') || label.chars().any(|c| c.is_control() || c.is_whitespace()) {
        return Err((
            "starts with '!' or contains a comma, whitespace or a control character",
            "--where cannot match this label",
        ));
    }
    if label.contains('=') && RESERVED_LABELS.contains(&key) {
        return Err((
            "is reserved: Titan sets the labels 'name', 'os' and 'arch' on every host",
            "choose another name",
        ));
    }
    Ok(())
}
