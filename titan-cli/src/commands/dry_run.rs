//! Shared output for `--dry-run`.
//!
//! Tasks are printed to stdout as shell commands, and everything else goes to stderr. A dry run contacts no host and
//! writes no files.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use titan_config::cluster::ConnectionMethod;
use titan_config::cluster::slots::Slots;
use titan_config::templates::shell;
use titan_config::text::{pluralize, printable};
use titan_config::units::{exact_duration, human_size};
use titan_manager::{RerunPolicy, RowLimits};
use titan_project::environment::conda::CondaRequest;
use titan_project::environment::python::PythonDependencies;
use titan_project::files::credentials;
use titan_project::files::listing::InputFileKind;
use titan_project::files::{TaskFiles, listing};
use titan_project::snapshot::list_shared_inputs;
use titan_proto::files::outside;
use titan_spec::batch::{Batch, Job};

use crate::exit::CliError;
use crate::stdio::{print, print_stderr};

/// Maximum number of tasks per job for which a dry run counts the input files.
pub(super) const MAX_INSPECTED_TASKS: u64 = 10_000;

/// Prints a summary of the host selection, followed by one line per host.
pub(super) fn print_hosts(batch: &Batch) {
    print_stderr(&format!(
        "titan: {}",
        batch.host_summary.as_deref().unwrap_or(titan_spec::hosts::DEFAULT_HOST_SUMMARY)
    ));
    for host in &batch.cluster.hosts {
        let slots_description = match host.slots {
            _ if host.allocated_cores().is_some() => pluralize(host.guessed_slots().into(), "slot"),
            Slots::Exactly(slot_count) => pluralize(slot_count.into(), "slot"),
            Slots::Jobs(jobs_option) => format!("slots: {jobs_option}"),
            _ => "one slot per core".to_owned(),
        };
        let allocation_note = match &host.reach {
            ConnectionMethod::Slurm(node) => {
                let (slurm_args, via_login_node) = match host.login_node() {
                    Some(login_node) => {
                        (node.batch_command("titan-ID"), format!(" from {}", printable(&login_node.name)))
                    }
                    None => (node.command("titan-ID"), String::new()),
                };
                let slurm_args: Vec<Vec<u8>> = slurm_args.into_iter().map(String::into_bytes).collect();
                format!(
                    ", allocated on demand{via_login_node} with: {}",
                    printable(&String::from_utf8_lossy(&shell::join_quoted(&slurm_args)))
                )
            }
            ConnectionMethod::Kubernetes(_) => ", a Kubernetes pod that is created on demand".to_owned(),
            _ => String::new(),
        };
        print_stderr(&format!("  {}: {slots_description}{allocation_note}", printable(&host.name)));
    }
}

/// Prints the number and size of the input files that all tasks of a job share. With `--sync`, also lists each file
/// that would be uploaded.
pub(super) fn print_shared_inputs(batch: &Batch, job: &Job) -> Result<(), CliError> {
    if CondaRequest::for_job(&batch.root, job)?.is_some() && !job.environment.conda.is_empty() {
        print_stderr(&format!("  conda environment: {}", printable(&job.environment.conda.join(" "))));
    }
    if job.environment.has_venv() {
        print_stderr(&format!(
            "  Python environment: from {}",
            PythonDependencies::for_job(&batch.root, job)?.main_file_name()
        ));
    }
    match job.has_shared_inputs().then(|| list_shared_inputs(batch, job, None)) {
        Some(Ok(shared_inputs)) => {
            let print_path = |action: &str, path: &[u8]| {
                print_stderr(&format!("  {action:9} {}", printable(&String::from_utf8_lossy(path))));
            };
            let synced_files =
                shared_inputs.files.iter().filter(|file| job.sync.is_some() && file.kind != InputFileKind::Directory);
            for file in synced_files {
                print_path("send", &file.task_path);
            }
            for path in &shared_inputs.unsent_paths {
                print_path("leave out", path);
            }
            for path in &shared_inputs.emptied_dirs {
                print_path("empty", path);
            }
            if let Err(error) = credentials::check(batch, &shared_inputs) {
                print_stderr(&format!("  all tasks: {error}"));
            }
            let (file_count, total_bytes) = listing::count_files_and_bytes(&shared_inputs.files);
            print_stderr(&format!(
                "  all tasks: {}, {}",
                pluralize(file_count as u64, "file"),
                human_size(total_bytes)
            ));
        }
        Some(Err(error)) => print_stderr(&format!("  all tasks: {error}")),
        None => {}
    }
    Ok(())
}

/// Prints a task's command line, preceded by a `mkdir` for the output directories that the agent would create.
pub(super) fn print_task(command_line: &[u8], files: &TaskFiles) -> Result<(), CliError> {
    let output_dirs: BTreeSet<Vec<u8>> =
        files.outputs.iter().map(|output| outside::to_local_path(&output.pattern.base_dir()).into_owned()).collect();
    let output_dirs: Vec<Vec<u8>> = output_dirs.into_iter().filter(|dir| !dir.is_empty()).collect();
    let mut mkdir_prefix = Vec::new();
    if !output_dirs.is_empty() {
        let mkdir_args = [&b"mkdir"[..], b"-p", b"--"].map(<[u8]>::to_vec);
        mkdir_prefix = shell::join_quoted(&[&mkdir_args[..], &output_dirs].concat());
        // Use `;` rather than `&&`, because the command line may itself contain `&` or `||`.
        mkdir_prefix.extend(b"; ");
    }
    print([&mkdir_prefix, command_line, b"\n"].concat()).map(drop)
}

/// Prints the number and total size of a task's input files.
///
/// Errors are ignored if the task has dependencies, because those may create input files that do not exist yet.
pub(super) fn print_input_summary(label: &str, root: &Path, files: &TaskFiles, has_dependencies: bool) {
    if files.inputs().next().is_none() {
        return;
    }
    match listing::list(root, files.inputs()) {
        Ok(files) => {
            let (file_count, total_bytes) = listing::count_files_and_bytes(&files);
            print_stderr(&format!("{label}: {}, {}", pluralize(file_count as u64, "file"), human_size(total_bytes)));
        }
        Err(_) if has_dependencies => {}
        Err(error) => print_stderr(&format!("{label}: {error}")),
    }
}

/// Describes when a task may be rerun on another host.
pub(super) fn describe_rerun_policy(policy: RerunPolicy) -> &'static str {
    match policy {
        RerunPolicy::Anytime => {
            "if a task is slow or its host stops responding, Titan may also run the task on a second host"
        }
        RerunPolicy::Unresponsive => "if a task's host stops responding, Titan may also run the task on a second host",
        RerunPolicy::Lost => {
            "after a host failure, Titan reruns a task only when the earlier attempt is known to have stopped"
        }
    }
}

/// Prints what a task requests, unless its job has fixed limits.
pub(super) fn print_limits(label: &str, job: &Job, values: &[Vec<u8>], task_number: u64) {
    if job.limits.templates.is_empty() {
        return;
    }
    let RowLimits { cpus, memory_sizes_bytes, timeout_ms } = match job.limits.for_row(values, task_number) {
        Ok(limits) => limits,
        Err(error) => return print_stderr(&format!("{label}: {error}")),
    };
    let sizes: Vec<String> = memory_sizes_bytes.into_iter().filter(|bytes| *bytes > 0).map(human_size).collect();
    let cores = (cpus > 0).then(|| pluralize(cpus.into(), "core"));
    let memory = (!sizes.is_empty()).then(|| format!("memory {}", sizes.join(", then ")));
    let timeout = (timeout_ms > 0).then(|| format!("timeout {}", exact_duration(Duration::from_millis(timeout_ms))));
    let parts: Vec<String> = cores.into_iter().chain(memory).chain(timeout).collect();
    print_stderr(&format!("{label}: {}", parts.join("; ")));
}
