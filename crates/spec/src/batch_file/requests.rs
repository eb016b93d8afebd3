//! Detects resource requests that are invalid or that no host can satisfy, before any host is contacted.
//!
//! Host properties that are not known yet are assumed to be sufficient.

use std::collections::BTreeMap;
use std::ops::Range;

use titan_config::Diagnostic;
use titan_config::templates::Template;
use titan_config::toml_file::ErrorCollector;
use titan_config::units::human_size;
use titan_manager::{ResourceRequest, WorkerCapacity};

use super::{JobEntry, MAX_TASKS_WITHOUT_CONFIRMATION};
use crate::hosts::StaticHostInfo;

/// Reports the first row whose limits are invalid. A row that is not checked here fails when the batch runs.
pub(super) fn check_rows(entry: &JobEntry, errors: &mut ErrorCollector) {
    let JobEntry { job, spans, .. } = entry;
    let is_known = |(_, template)| job.values.can_expand(template);
    if !job.limits.templates.has_placeholders()
        || !job.limits.templates.iter().all(is_known)
        || entry.array().count() > MAX_TASKS_WITHOUT_CONFIRMATION
    {
        return;
    }
    for index in 0..entry.array().count() as u32 {
        let (values, task_number) = entry.task_values_and_number(index);
        if let Err(error) = job.limits.for_row(&values, task_number) {
            let message = format!("job '{}': {error}", job.name);
            return errors.add(spans.value_span(error.option.key()), message, error.hint().unwrap_or_default());
        }
    }
}

/// Reports the first row with a value that a placeholder cannot round.
pub(super) fn check_numbers(entry: &JobEntry, errors: &mut ErrorCollector) {
    let JobEntry { job, spans, .. } = entry;
    if job.values.is_deferred() || !job.templates().any(Template::rounds_numbers) {
        return;
    }
    for index in 0..entry.array().count().min(MAX_TASKS_WITHOUT_CONFIRMATION) as u32 {
        if let Err(error) = job.check_numbers(&entry.array().values(index)) {
            return errors.add(spans.value_span("array"), format!("job '{}': {error}", job.name), "");
        }
    }
}

/// Reports an error if no host can satisfy the job's request.
///
/// The request consists of individual requirements, such as cores or memory. Each requirement that no host meets is
/// reported at its own key. If only their combination is unsatisfiable, the error is reported at the job's name.
pub(super) fn check_satisfiable(
    JobEntry { job, spans, .. }: &JobEntry,
    hosts: &[StaticHostInfo],
    errors: &mut ErrorCollector,
) {
    let request = &job.limits.request;
    if hosts.is_empty() || hosts.iter().any(|host| host.may_satisfy(request)) {
        return;
    }
    let empty_request = ResourceRequest::default;
    // Each entry holds the span of a key, a request that contains only that key's requirement, a description of the
    // requirement, and a hint.
    let builtin_requirements: [(Range<usize>, ResourceRequest, String, String); 4] = [
        (
            spans.value_span("gpus"),
            ResourceRequest { gpu_thousandths: request.gpu_thousandths, ..empty_request() },
            "enough GPUs".to_owned(),
            "request them in the Slurm options, as in --gres=gpu:1, or in the Kubernetes settings, as in gpus=1"
                .to_owned(),
        ),
        (
            spans.value_span("cpus"),
            ResourceRequest { cpus: request.cpus, ..empty_request() },
            format!("{} cores", request.cpus),
            largest_host_hint(
                hosts,
                |capacity| u64::from(capacity.cores.max(capacity.slots)),
                |cores| cores.to_string(),
            ),
        ),
        (
            spans.value_span("memory"),
            ResourceRequest { memory_bytes: request.memory_bytes, ..empty_request() },
            human_size(request.memory_bytes),
            largest_host_hint(hosts, |capacity| capacity.memory_bytes, human_size),
        ),
        (
            spans.value_span("where"),
            ResourceRequest { constraints: request.constraints.clone(), ..empty_request() },
            "the required labels".to_owned(),
            "set host labels in the cluster file: labels = [\"audio\"]".to_owned(),
        ),
    ];
    let custom_resource_requirements = request.resources.iter().map(|(name, count)| {
        let resources = BTreeMap::from([(name.clone(), *count)]);
        let available_count =
            |capacity: &WorkerCapacity| -> u64 { capacity.resources.get(name).copied().unwrap_or(0).into() };
        let hint = if hosts.iter().any(|host| available_count(&host.capacity) > 0) {
            largest_host_hint(hosts, available_count, |count| count.to_string())
        } else {
            format!("declare host resources in the cluster file: resources = {{ {name} = {count} }}")
        };
        (
            spans.value_span("resources"),
            ResourceRequest { resources, ..empty_request() },
            format!("{count} of '{name}'"),
            hint,
        )
    });
    let initial_error_count = errors.count();
    for (span, requirement, description, hint) in builtin_requirements.into_iter().chain(custom_resource_requirements) {
        if !hosts.iter().any(|host| host.may_satisfy(&requirement)) {
            errors.add(span, format!("no host has {description} for a task of '{}'", job.name), hint);
        }
    }
    if errors.count() == initial_error_count {
        let message = format!("no single host meets all requirements of job '{}'", job.name);
        errors.add(spans.value_span("name"), message, "each requirement can be met, but not all on the same host");
    }
}

fn largest_host_hint(
    hosts: &[StaticHostInfo],
    amount_of: impl Fn(&WorkerCapacity) -> u64,
    format_amount: impl Fn(u64) -> String,
) -> String {
    let max_amount = hosts.iter().map(|host| amount_of(&host.capacity)).max().unwrap_or(0);
    format!("the largest host has {}", format_amount(max_amount))
}
