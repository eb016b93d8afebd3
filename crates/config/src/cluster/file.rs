//! The cluster file as a whole: its tables, and the rule that no two hosts share a name.

use std::collections::HashMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::host::{self, Defaults};
use super::{Cluster, Host, Trust, scheduler, ssh, state};
use crate::text::{printable, shorten};
use crate::toml_file::{ConfigError, Problem, Problems, Rules, Section, parse_document};

/// The tables of a cluster file.
const FILE: Rules = Rules {
    name: "the file",
    keys: &["host", "defaults", "scheduler", "ssh", "state"],
    aliases: &[],
    instead_of: &[
        ("hosts", "host"),
        ("default", "defaults"),
        ("worker", "host"),
        ("workers", "host"),
        ("node", "host"),
    ],
};

impl Cluster {
    /// Parses the text of a cluster file and reports all errors together. `path` is used only in error messages.
    ///
    /// Paths are not resolved; see [`Cluster::anchor_paths`].
    pub fn parse(text: &str, path: &Path, trust: Trust) -> Result<Self, ConfigError> {
        Self::parse_with(Problems::default(), text, path, trust)
    }

    /// Parses the cluster file of a batch that has already started, skipping checks that older versions of Titan lacked.
    pub fn parse_accepted(text: &str, path: &Path, trust: Trust) -> Result<Self, ConfigError> {
        Self::parse_with(Problems::of_accepted(), text, path, trust)
    }

    fn parse_with(mut problems: Problems, text: &str, path: &Path, trust: Trust) -> Result<Self, ConfigError> {
        let file = printable(&path.to_string_lossy());
        let document = parse_document(text, &file)?;
        let hosts = host_tables(&mut Section::open(&FILE, &document, &mut problems));
        let tables = document.get_ref();
        let scheduler = read_table(tables, "scheduler", &scheduler::RULES, &mut problems, scheduler::read);
        let ssh = read_table(tables, "ssh", &ssh::RULES, &mut problems, |section| ssh::read(section, trust));
        let state = read_table(tables, "state", &state::RULES, &mut problems, state::read);
        let defaults = read_table(tables, "defaults", &host::DEFAULTS_RULES, &mut problems, Defaults::read);
        let hosts = read_hosts(hosts, &defaults, trust, &mut problems);
        problems.unless_any(&file, text, Self { hosts, scheduler, ssh, state })
    }
}

/// Reads a table of the file. One that is missing, or isn't a table, is as if it were empty.
fn read_table<'t, T: Default>(
    tables: &'t DeTable<'t>,
    name: &str,
    rules: &Rules,
    problems: &mut Problems,
    read: impl FnOnce(&mut Section<'t, '_>) -> T,
) -> T {
    let section = tables.get(name).and_then(|value| Section::open_value(rules, value, problems));
    section.map(|mut section| read(&mut section)).unwrap_or_default()
}

fn host_tables<'t>(file: &mut Section<'t, '_>) -> &'t [Spanned<DeValue<'t>>] {
    let Some(value) = file.value("host") else { return &[] };
    match value.get_ref() {
        DeValue::Array(hosts) => hosts,
        DeValue::Table(_) => {
            let span = file.key_span("host");
            file.problems().add(span, "host must be an array of tables", "use double brackets: [[host]]");
            &[]
        }
        _ => {
            file.refuse("host", "host must be an array of tables", "add a [[host]] table for each host");
            &[]
        }
    }
}

fn read_hosts(
    tables: &[Spanned<DeValue<'_>>],
    defaults: &Defaults,
    trust: Trust,
    problems: &mut Problems,
) -> Vec<Host> {
    let mut hosts = Vec::new();
    let mut first_places = HashMap::new();
    for table in tables {
        let Some(mut section) = Section::open_value(&host::RULES, table, problems) else { continue };
        let Some(read) = host::read(&mut section, defaults, trust) else { continue };
        let span = host::name_span(&section);
        for host in read {
            if let Some(first) = first_places.insert(host.name.clone(), span.clone()) {
                problems.add_related(Problem {
                    span: span.clone(),
                    message: format!("duplicate host name '{}'", shorten(&host.name)),
                    label: "give each host a unique name: name = \"…\"".to_owned(),
                    related: Some((first, "first defined")),
                });
            }
            hosts.push(host);
        }
    }
    hosts
}
