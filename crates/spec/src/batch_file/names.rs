//! The names of the jobs and services of a batch file.

use std::ops::Range;

use titan_collections::SortedMap;
use titan_config::text::shorten;
use titan_config::toml_file::{Problem, Problems};
use toml::Spanned;
use toml::de::DeValue;

use super::service::port_names;

/// The jobs and services of a file, as far as others have to know them.
#[derive(Debug, Default)]
pub(super) struct Others {
    /// Positions in the file, by name.
    pub(super) names: SortedMap<String, usize>,
    /// Names of the ports of each service.
    pub(super) services: SortedMap<String, Vec<String>>,
}

impl Others {
    /// False if the file has services alone.
    pub(super) fn has_jobs(&self) -> bool {
        self.names.len() > self.services.len()
    }

    /// Collects the names of all services and jobs, and reports what is wrong with them.
    pub(super) fn of(
        services: &[&Spanned<DeValue<'_>>],
        jobs: &[&Spanned<DeValue<'_>>],
        problems: &mut Problems,
    ) -> Self {
        let name = |service: &DeValue<'_>| Some(service.as_table()?.get("name")?.get_ref().as_str()?.to_owned());
        let ports =
            services.iter().filter_map(|service| Some((name(service.get_ref())?, port_names(service.get_ref()))));
        let all: Vec<&Spanned<DeValue<'_>>> = services.iter().chain(jobs).copied().collect();
        Self { services: ports.collect(), names: names(&all, services.len(), problems) }
    }
}

/// Returns the positions of jobs by their names. The first `services` of them are services.
fn names(jobs: &[&Spanned<DeValue<'_>>], services: usize, problems: &mut Problems) -> SortedMap<String, usize> {
    let mut names: SortedMap<String, (usize, Range<usize>)> = SortedMap::new();
    // Services by the names of their variables.
    let mut variables: SortedMap<String, (String, Range<usize>)> = SortedMap::new();
    for (number, job) in jobs.iter().enumerate() {
        let name = job.get_ref().as_table().and_then(|table| table.get("name"));
        let Some((name, span)) = name.and_then(|name| Some((name.get_ref().as_str()?.to_owned(), name.span()))) else {
            continue;
        };
        let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-');
        if !is_name {
            let message = format!("'{}' is not a valid job name", shorten(&name));
            problems.add(span.clone(), message, "use letters, digits, '_' and '-', starting with a letter");
        }
        let variable = name.to_ascii_uppercase().replace('-', "_");
        if number < services
            && let (other, first) = variables.entry(variable).or_insert_with(|| (name.clone(), span.clone()))
            && *other != name
        {
            let message = format!(
                "services '{}' and '{}' would use the same environment variable names",
                shorten(other),
                shorten(&name)
            );
            let related = Some((first.clone(), "the other service is defined"));
            problems.add_related(Problem {
                span: span.clone(),
                message,
                label: "choose another name".to_owned(),
                related,
            });
        }
        match names.entry(name) {
            titan_collections::Entry::Vacant(free) => drop(free.insert((number, span))),
            titan_collections::Entry::Occupied(taken) => {
                let message = format!("duplicate job name '{}'", shorten(taken.key()));
                let related = Some((taken.get().1.clone(), "first defined"));
                problems.add_related(Problem { span, message, label: String::new(), related });
            }
        }
    }
    names.into_iter().map(|(name, (number, _))| (name, number)).collect()
}
