//! `[[host]]` describes one machine. `[defaults]` holds for each machine that doesn't say otherwise.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use super::srun_options::parse_srun_options;
use super::{Advertise, Host, Reach, Trust, advertise};
use crate::ValueError;
use crate::cluster::destination::Destination;
use crate::cluster::kubernetes::{self, Pod};
use crate::cluster::slots::{MOST_SLOTS, Slots};
use crate::cluster::slurm::{self, Asked, MOST_NODES};
use crate::text::shorten;
use crate::toml_file::{Rules, Section, no_nul, quoted, written};

/// The keys of `[[host]]`.
pub(super) const RULES: Rules = Rules {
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
        "advertise",
    ],
    aliases: &[],
    instead_of: &[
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
pub(super) const DEFAULTS_RULES: Rules = Rules {
    name: "[defaults]",
    keys: &["slots", "memory", "env", "setup", "workdir"],
    aliases: &[],
    instead_of: RULES.instead_of,
};

/// The keys that say how a host is reached. Each host has exactly one of them, or both `ssh` and `slurm`.
const REACH_KEYS: [&str; 6] = ["ssh", "local", "command", "container", "slurm", "kubernetes"];
/// Keys that aren't taken from a file that was merely found: they would run a program, or send one.
const NAMED_ONLY: [&str; 5] = ["command", "container", "slurm", "kubernetes", "agent"];
/// Labels that titan gives every host itself; see `--where`.
const OWN_LABELS: [&str; 3] = ["name", "os", "arch"];
/// Most labels of a host. Nobody needs more to tell hosts apart, and each costs a comparison for each task.
const MOST_LABELS: usize = 256;
/// Largest count of one resource: more than any machine has.
const MOST_RESOURCES: u32 = 1_000_000;
/// The longest name of a host, as long as a DNS name can be.
const MOST_NAME_BYTES: usize = 253;

/// Values for hosts that don't set these keys themselves.
#[derive(Debug, Default)]
pub(super) struct Defaults {
    slots: Option<u32>,
    memory: Option<u64>,
    env: BTreeMap<String, String>,
    setup: Option<String>,
    workdir: Option<PathBuf>,
}

impl Defaults {
    /// Reads the keys that a host and `[defaults]` have in common.
    pub(super) fn read(section: &mut Section<'_, '_>) -> Self {
        Self {
            slots: section.integer("slots", 1..=MOST_SLOTS),
            memory: section.memory("memory"),
            env: section.variables("env").unwrap_or_default(),
            setup: section.parsed("setup", |setup| no_nul(setup).map(|()| setup.to_owned())),
            workdir: section.path("workdir"),
        }
    }
}

/// Reads one host, or all nodes of a pool; none if it is so broken that not even its name is known.
pub(super) fn read(section: &mut Section<'_, '_>, defaults: &Defaults, trust: Trust) -> Option<Vec<Host>> {
    if trust == Trust::Found {
        // With `ssh`, Slurm's commands run on the login node.
        let is_remote = section.has("ssh");
        Trust::refuse_keys(section, NAMED_ONLY.into_iter().filter(|key| !(is_remote && *key == "slurm")));
    }
    explain_login(section);
    let own = Defaults::read(section);
    let labels = labels(section);
    let resources = section.counts("resources", 0..=MOST_RESOURCES).unwrap_or_default();
    let gpus = super::gpus::read(section);
    let agent = section.path("agent");
    let advertise = advertise(section);
    let written_name = section.parsed("name", |name| check_name(name).map(|()| name.to_owned()));
    let pool = pool(section);
    let reach = reach(section, pool.as_ref())?;
    let name = match written_name {
        Some(name) => name,
        None if section.has("name") => return None,
        None if section.has("kubernetes") => kubernetes::NAME.to_owned(),
        None => default_name(section, &reach)?,
    };
    let mut env = defaults.env.clone();
    env.extend(own.env);
    let setup = own.setup.or_else(|| defaults.setup.clone());
    if trust == Trust::Found && reach == Reach::Local {
        // Variables can make a program load any file, and a setup is a program itself.
        let affecting = [("env", !env.is_empty()), ("setup", setup.is_some())];
        for (key, _) in affecting.into_iter().filter(|(_, is_set)| *is_set) {
            // The defaults may have set it.
            let span = section.key_span(if section.has(key) { key } else { "local" });
            Trust::refuse(section.problems(), span, &format!("setting '{key}' for the local machine"));
        }
    }
    let mut host = Host {
        name,
        reach,
        slots: own.slots.or(defaults.slots).map_or(Slots::Cores, Slots::Exactly),
        memory: own.memory.or(defaults.memory),
        resources,
        labels,
        env: env.into_iter().chain(advertise.map(|address| (advertise::VARIABLE.to_owned(), address))).collect(),
        setup,
        agent,
        workdir: own.workdir.or_else(|| defaults.workdir.clone()),
    };
    gpus.into_iter().for_each(|devices| host.set_gpus(devices));
    Some(match pool {
        Some(PoolKind::Slurm(asked, nodes)) => {
            if let Reach::Ssh { destination, user, port } = host.reach.clone() {
                host.set_login_node(&Destination { host: destination, user, port });
            }
            asked.hosts(&host, nodes)
        }
        Some(PoolKind::Kubernetes(pod)) => pod.hosts(&host),
        None => vec![host],
    })
}

/// Returns the place of a host's name, or of the key that the name was taken from.
pub(super) fn name_span(section: &Section<'_, '_>) -> Range<usize> {
    let key = ["name"].iter().chain(&REACH_KEYS).find(|key| section.has(key));
    key.map_or_else(|| section.span(), |key| section.value_span(key))
}

/// Explains how to write a user and a port, which are part of the `ssh` destination and have no keys of their own.
fn explain_login(section: &mut Section<'_, '_>) {
    const USER: [&str; 3] = ["user", "username", "login"];
    let text = |key: &str| section.value(key).and_then(|value| written(value.get_ref()));
    let Some(Ok(ssh)) = text("ssh").map(|ssh| Destination::parse(&ssh)) else { return };
    let user = USER.iter().find_map(|key| text(key)).or(ssh.user);
    let port = text("port").and_then(|port| port.parse().ok()).or(ssh.port);
    let whole = Destination { user, port, host: ssh.host }.to_string();
    if Destination::parse(&whole).is_err() {
        return;
    }
    for key in USER.iter().chain(&["port"]).filter(|key| section.has(key)).collect::<Vec<_>>() {
        section.explain(key, format!("remove this key and use ssh = {}", quoted(&whole)));
    }
}

fn advertise(section: &mut Section<'_, '_>) -> Option<String> {
    if section.has("advertise") && (section.has("slurm") || section.has("kubernetes")) && !section.has("ssh") {
        let span = section.key_span("advertise");
        let kind = if section.has("slurm") { "Slurm" } else { "Kubernetes" };
        section.problems().add(span, format!("'advertise' does not apply to {kind} hosts"), "remove this key");
        return None;
    }
    section.parsed("advertise", |text| Advertise::parse(text).map(|_| text.to_owned()))
}

/// The request of a host that stands for a pool.
enum PoolKind {
    /// Slurm's options, and the number of nodes.
    Slurm(Asked, u32),
    Kubernetes(Pod),
}

fn pool(section: &mut Section<'_, '_>) -> Option<PoolKind> {
    let nodes = section.integer("nodes", 1..=MOST_NODES);
    let idle = section.duration("idle");
    let is_slurm = section.has("slurm");
    let is_kubernetes = section.has("kubernetes");
    let mut refuse = |key: &str, applies_to: &str, remedy: &str| {
        let span = section.key_span(key);
        section.problems().add(span, format!("'{key}' only applies to {applies_to} hosts"), remedy);
    };
    match (is_slurm, is_kubernetes) {
        (false, true) if nodes.is_some() => refuse("nodes", "Slurm", "set 'pods' inside 'kubernetes'"),
        (false, false) => {
            let remedy = "add slurm = \"-p NAME\", or remove this key";
            nodes.inspect(|_| refuse("nodes", "Slurm", remedy));
            idle.inspect(|_| refuse("idle", "Slurm and Kubernetes", remedy));
        }
        _ => {}
    }
    if let Some(pod) = super::pod_settings::read(section) {
        return Some(PoolKind::Kubernetes(Pod { idle: idle.unwrap_or(pod.idle), ..pod }));
    }
    let mut asked = section.parsed("slurm", parse_srun_options)?;
    asked.node.idle = idle.unwrap_or(asked.node.idle);
    let nodes = nodes.unwrap_or_else(|| asked.max_nodes());
    Some(PoolKind::Slurm(asked, nodes))
}

fn reach(section: &mut Section<'_, '_>, pool: Option<&PoolKind>) -> Option<Reach> {
    let given: Vec<_> = REACH_KEYS.into_iter().filter(|key| section.has(key)).collect();
    match given[..] {
        ["ssh"] => ssh(section),
        ["local"] => local(section),
        ["command"] => command(section),
        ["container"] => section.parsed("container", container).map(Reach::Command),
        ["ssh", "slurm"] => ssh(section).filter(|_| pool.is_some()),
        ["slurm" | "kubernetes"] => pool.map(|pool| match pool {
            PoolKind::Slurm(asked, _) => Reach::Slurm(asked.node.clone()),
            PoolKind::Kubernetes(_) => Reach::Command(Vec::new()),
        }),
        [] => {
            let span = section.span();
            let remedy =
                "add ssh = \"alias\", local = true, or command = [\"docker\", \"exec\", \"-i\", \"c1\", \"sh\"]";
            section.problems().add(span, "host has no connection method", remedy);
            None
        }
        [first, second, ..] => {
            let span = section.key_span(second);
            let message = format!("a host cannot have both '{first}' and '{second}'");
            section.problems().add(span, message, "remove one key, or define two hosts");
            None
        }
        [_] => None,
    }
}

fn ssh(section: &mut Section<'_, '_>) -> Option<Reach> {
    let text = section.string("ssh")?;
    Destination::parse(&text).map(Reach::from).map_err(|error| section.refuse("ssh", error.to_string(), "")).ok()
}

fn local(section: &mut Section<'_, '_>) -> Option<Reach> {
    if section.boolean("local")? {
        return Some(Reach::Local);
    }
    section.refuse("local", "host has no connection method", "set local = true or ssh = \"alias\"");
    None
}

/// Returns the command that gives a shell in a container: `docker:NAME`, `podman:NAME` or `kubectl:[NAMESPACE/]POD`.
fn container(text: &str) -> Result<Vec<String>, ValueError> {
    let remedy = "expected \"docker:NAME\", \"podman:NAME\" or \"kubectl:NAMESPACE/POD\"";
    let (engine, name) = text.split_once(':').ok_or(ValueError::new("missing container engine", remedy))?;
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
    };
    let words = match (engine, name.split_once('/')) {
        ("docker" | "podman", None) if is_name(name) => vec![engine, "exec", "-i", name, "sh"],
        ("kubectl", None) if is_name(name) => vec!["kubectl", "exec", "-i", name, "--", "sh"],
        ("kubectl", Some((space, pod))) if is_name(space) && is_name(pod) => {
            vec!["kubectl", "exec", "-i", "-n", space, pod, "--", "sh"]
        }
        ("docker" | "podman" | "kubectl", _) => return Err(ValueError::new("invalid container name", remedy)),
        _ => {
            return Err(ValueError::new(
                "unknown container engine",
                format!("{remedy}, or use command = [\"…\", \"sh\"]"),
            ));
        }
    };
    Ok(words.into_iter().map(str::to_owned).collect())
}

fn command(section: &mut Section<'_, '_>) -> Option<Reach> {
    let words = section.words("command")?;
    if words.first().is_none_or(|program| program.get_ref().is_empty()) {
        section.refuse(
            "command",
            "command must start with a program",
            "for example [\"docker\", \"exec\", \"-i\", \"c1\", \"sh\"]",
        );
        return None;
    }
    for word in &words {
        if let Err(problem) = no_nul(word.get_ref()) {
            section.problems().add(word.span(), format!("invalid argument: {problem}"), "");
        }
    }
    Some(Reach::Command(words.into_iter().map(toml::Spanned::into_inner).collect()))
}

/// Derives the name of a host that has none written: the ssh alias, `localhost`, or a command's last word before its
/// shell.
fn default_name(section: &mut Section<'_, '_>, reach: &Reach) -> Option<String> {
    let name = match reach {
        Reach::Local | Reach::Deputy(_) => super::LOCAL_NAME,
        Reach::Slurm(_) => slurm::NAME,
        Reach::Ssh { destination, .. } => destination,
        Reach::Command(words) => words.iter().rev().find(|word| !is_shell_or_option(word)).or(words.last())?,
    };
    if check_name(name).is_err() {
        let span = name_span(section);
        let message = format!("'{}' is not a valid host name", shorten(name));
        section.problems().add(span, message, "add name = \"…\"");
        return None;
    }
    Some(name.to_owned())
}

fn is_shell_or_option(word: &str) -> bool {
    let name = word.rsplit('/').next().unwrap_or(word);
    word.starts_with('-') || ["sh", "ash", "bash", "dash", "zsh"].contains(&name)
}

/// Refuses names that can't be written in `--hosts` or can't be shown.
fn check_name(name: &str) -> Result<(), ValueError> {
    let looks_like_slots = name.split_once('/').is_some_and(|(slots, _)| slots.bytes().all(|b| b.is_ascii_digit()));
    let (problem, hint) = match name {
        "" => ("the name is empty", ""),
        _ if name.len() > MOST_NAME_BYTES => ("the name is too long", ""),
        _ if name.starts_with('-') => ("the name starts with '-'", "it would be parsed as an option"),
        _ if name.chars().any(char::is_control) => ("the name contains a control character", ""),
        _ if name.contains(',') => ("the name contains a comma", "--hosts uses commas to separate hosts"),
        _ if name == ":" => ("the name is reserved for the local machine", "choose another name"),
        _ if looks_like_slots => ("the name has the form NUMBER/TEXT", "--hosts would read the number as a slot count"),
        _ if name.trim() != name => ("the name starts or ends with whitespace", ""),
        _ => return Ok(()),
    };
    Err(ValueError::new(problem, hint))
}

fn labels(section: &mut Section<'_, '_>) -> Vec<String> {
    let written = section.names("labels").unwrap_or_default();
    if written.len() > MOST_LABELS {
        section.refuse("labels", format!("a host cannot have more than {MOST_LABELS} labels"), "");
        return Vec::new();
    }
    let mut labels: Vec<String> = Vec::new();
    for label in written {
        let span = label.span();
        let label = label.into_inner();
        if let Err((problem, remedy)) = check_label(&label) {
            section.problems().add(span, format!("label '{}' {problem}", shorten(&label)), remedy);
        } else if !labels.contains(&label) {
            labels.push(label);
        }
    }
    labels
}

/// Refuses labels that `--where A,!B,k=v` couldn't ask for.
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
    if label.contains('=') && OWN_LABELS.contains(&key) {
        return Err((
            "is reserved: Titan sets the labels 'name', 'os' and 'arch' on every host",
            "choose another name",
        ));
    }
    Ok(())
}
