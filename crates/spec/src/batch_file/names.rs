//! Collects and validates the names of the jobs and services in a batch file.

use std::collections::{BTreeMap, btree_map};
use std::ops::Range;

use titan_config::suggest::closest_match;
use titan_config::text::shorten;
use titan_config::toml_file::{ErrorCollector, SpannedError};
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::service::peek_port_names;

pub(super) const PLACEHOLDER_NAME_HINT: &str = "use lowercase letters, digits and '_', starting with a letter";

/// Returns `true` if `name` is valid for an axis or a variable.
pub(super) fn is_placeholder_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
}

/// The names of all jobs and services, collected up front so that references between them can be resolved in any order.
#[derive(Debug, Default)]
pub(super) struct JobNameIndex {
    /// The index of each job and service, by name. Services are numbered first, followed by jobs, both in file order.
    pub(super) indices: BTreeMap<String, usize>,
    /// The port names of each service, by service name.
    pub(super) service_ports: BTreeMap<String, Vec<String>>,
}

impl JobNameIndex {
    /// Returns the job or service called `name`. If there is none, reports an error at `span`.
    pub(super) fn resolve(&self, name: &str, span: Range<usize>, errors: &mut ErrorCollector) -> Option<JobId> {
        let index = self.indices.get(name);
        if index.is_none() {
            // Searching for a similar name is slow, so skip it if there are already too many errors to show this one.
            let suggestion =
                if errors.is_full() { None } else { closest_match(name, self.indices.keys().map(String::as_str)) };
            let hint = suggestion.map(|suggestion| format!("did you mean '{suggestion}'?")).unwrap_or_default();
            errors.add(span, format!("unknown job '{}'", shorten(name)), hint);
        }
        index.map(|index| JobId(*index as u32))
    }

    /// Returns `false` if the file defines only services.
    pub(super) fn has_jobs(&self) -> bool {
        self.indices.len() > self.service_ports.len()
    }

    /// Collects the names of all services and jobs, and reports invalid or duplicate names.
    pub(super) fn build(
        services: &[&Spanned<DeValue<'_>>],
        jobs: &[&Spanned<DeValue<'_>>],
        errors: &mut ErrorCollector,
    ) -> Self {
        let service_name =
            |service: &DeValue<'_>| Some(service.as_table()?.get("name")?.get_ref().as_str()?.to_owned());
        let service_ports = services
            .iter()
            .filter_map(|service| Some((service_name(service.get_ref())?, peek_port_names(service.get_ref()))));
        let tables: Vec<&Spanned<DeValue<'_>>> = services.iter().chain(jobs).copied().collect();
        Self { service_ports: service_ports.collect(), indices: index_by_name(&tables, services.len(), errors) }
    }
}

/// Maps each name to the index of its table. The first `service_count` tables are services.
fn index_by_name(
    tables: &[&Spanned<DeValue<'_>>],
    service_count: usize,
    errors: &mut ErrorCollector,
) -> BTreeMap<String, usize> {
    // The table index and the name's span, for the first definition of each name.
    let mut definitions: BTreeMap<String, (usize, Range<usize>)> = BTreeMap::new();
    // Service names become part of environment variable names, in uppercase and with `_` for `-`. Distinct names such
    // as `my-db` and `my_db` can therefore collide.
    let mut services_by_env_name: BTreeMap<String, (String, Range<usize>)> = BTreeMap::new();
    for (index, table) in tables.iter().enumerate() {
        let name_value = table.get_ref().as_table().and_then(|table| table.get("name"));
        let Some((name, span)) = name_value.and_then(|name| Some((name.get_ref().as_str()?.to_owned(), name.span())))
        else {
            continue;
        };
        let is_valid_name = name.starts_with(|c: char| c.is_ascii_alphabetic())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-');
        if !is_valid_name {
            let message = format!("'{}' is not a valid job name", shorten(&name));
            errors.add(span.clone(), message, "use letters, digits, '_' and '-', starting with a letter");
        }
        let env_name = name.to_ascii_uppercase().replace('-', "_");
        if index < service_count {
            let (other_name, other_span) =
                services_by_env_name.entry(env_name).or_insert_with(|| (name.clone(), span.clone()));
            if *other_name != name {
                let message = format!(
                    "services '{}' and '{}' would use the same environment variable names",
                    shorten(other_name),
                    shorten(&name)
                );
                let related = Some((other_span.clone(), "the other service is defined"));
                errors.push(SpannedError {
                    span: span.clone(),
                    message,
                    hint: "choose another name".to_owned(),
                    related,
                });
            }
        }
        match definitions.entry(name) {
            btree_map::Entry::Vacant(vacant) => {
                vacant.insert((index, span));
            }
            btree_map::Entry::Occupied(existing) => {
                let message = format!("duplicate job name '{}'", shorten(existing.key()));
                let related = Some((existing.get().1.clone(), "first defined"));
                errors.push(SpannedError { span, message, hint: String::new(), related });
            }
        }
    }
    definitions.into_iter().map(|(name, (index, _))| (name, index)).collect()
}
