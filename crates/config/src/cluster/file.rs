//! Parses the top-level tables of a cluster file, and checks that host names are unique.

use std::collections::HashMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::host::{self, CommonHostSettings};
use super::{Cluster, Host, Trust, scheduler, ssh, state};
use crate::text::{printable, shorten};
use crate::toml_file::{ConfigError, ErrorCollector, SectionReader, SectionSchema, SpannedError, parse_document};

/// The top-level tables of a cluster file.
const ROOT_SCHEMA: SectionSchema = SectionSchema {
    name: "the file",
    keys: &["host", "defaults", "scheduler", "ssh", "state"],
    suggestions: &[
        ("hosts", "host"),
        ("default", "defaults"),
        ("worker", "host"),
        ("workers", "host"),
        ("node", "host"),
    ],
};

impl Cluster {
    /// Parses the text of a cluster file and reports all errors together. `path` is used only in error messages, and
    /// `trust` determines which keys are allowed.
    ///
    /// Paths in the file are not resolved; call [`Cluster::anchor_paths`] to resolve them.
    pub fn parse(text: &str, path: &Path, trust: Trust) -> Result<Self, ConfigError> {
        Self::parse_collecting(ErrorCollector::default(), text, path, trust)
    }

    /// Like [`Cluster::parse`], for a file that Titan already accepted when it started a batch.
    ///
    /// Skips the checks that older versions of Titan lacked, so that their batches remain resumable.
    pub fn parse_accepted(text: &str, path: &Path, trust: Trust) -> Result<Self, ConfigError> {
        Self::parse_collecting(ErrorCollector::lenient(), text, path, trust)
    }

    fn parse_collecting(
        mut errors: ErrorCollector,
        text: &str,
        path: &Path,
        trust: Trust,
    ) -> Result<Self, ConfigError> {
        let file_name = printable(&path.to_string_lossy());
        let document = parse_document(text, &file_name)?;
        // Opening the reader also records an error for each unknown top-level key.
        let host_tables = extract_host_tables(&mut SectionReader::open(&ROOT_SCHEMA, &document, &mut errors));
        let tables = document.get_ref();
        let scheduler = read_table(tables, "scheduler", &scheduler::SCHEMA, &mut errors, scheduler::read);
        let ssh = read_table(tables, "ssh", &ssh::SCHEMA, &mut errors, |section| ssh::read(section, trust));
        let state = read_table(tables, "state", &state::SCHEMA, &mut errors, state::read);
        let defaults = read_table(tables, "defaults", &host::DEFAULTS_SCHEMA, &mut errors, CommonHostSettings::read);
        let hosts = read_hosts(host_tables, &defaults, trust, &mut errors);
        errors.into_result(&file_name, text, Self { hosts, scheduler, ssh, state })
    }
}

/// Reads the top-level table `name` with `read`. Returns the default value if the key is missing or is not a table.
fn read_table<'t, T: Default>(
    tables: &'t DeTable<'t>,
    name: &str,
    schema: &SectionSchema,
    errors: &mut ErrorCollector,
    read: impl FnOnce(&mut SectionReader<'t, '_>) -> T,
) -> T {
    let section = tables.get(name).and_then(|value| SectionReader::open_value(schema, value, errors));
    section.map(|mut section| read(&mut section)).unwrap_or_default()
}

/// Returns the `[[host]]` tables. Records an error if the `host` key is not an array.
fn extract_host_tables<'t>(root: &mut SectionReader<'t, '_>) -> &'t [Spanned<DeValue<'t>>] {
    let Some(value) = root.value("host") else { return &[] };
    match value.get_ref() {
        DeValue::Array(tables) => tables,
        DeValue::Table(_) => {
            let span = root.key_span("host");
            root.errors().add(span, "host must be an array of tables", "use double brackets: [[host]]");
            &[]
        }
        _ => {
            root.reject_value("host", "host must be an array of tables", "add a [[host]] table for each host");
            &[]
        }
    }
}

fn read_hosts(
    tables: &[Spanned<DeValue<'_>>],
    defaults: &CommonHostSettings,
    trust: Trust,
    errors: &mut ErrorCollector,
) -> Vec<Host> {
    let mut hosts = Vec::new();
    let mut name_spans = HashMap::new();
    for table in tables {
        let Some(mut section) = SectionReader::open_value(&host::SCHEMA, table, errors) else { continue };
        // One table can define several hosts, such as a group of Slurm nodes.
        let Some(hosts_in_table) = host::read(&mut section, defaults, trust) else { continue };
        let span = host::name_span(&section);
        for host in hosts_in_table {
            if let Some(previous_span) = name_spans.insert(host.name.clone(), span.clone()) {
                errors.push(SpannedError {
                    span: span.clone(),
                    message: format!("duplicate host name '{}'", shorten(&host.name)),
                    hint: "give each host a unique name: name = \"…\"".to_owned(),
                    related: Some((previous_span, "first defined")),
                });
            }
            hosts.push(host);
        }
    }
    hosts
}
