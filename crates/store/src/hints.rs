//! Builds the `titan` command lines that messages suggest, so that they work as printed.
//!
//! A message puts such a command after a colon, and ends it with a semicolon or with the line. The command is not
//! enclosed in quotes, because its arguments may be quoted.

use std::path::Path;

use titan_config::templates::shell::{quote_for_message, quote_path_for_message};
use titan_fs::parent_dir;
use titan_manager::Explanation;
use titan_spec::batch::{Batch, BatchFileInfo, BatchKind, StoredHostRequest};

use crate::{BatchStore, lock, saved_output};

/// Returns the command line that runs `subcommand` on the store in `store_dir`.
pub fn store_command(store_dir: &Path, subcommand: &str) -> String {
    if BatchStore::locate(None).is_ok_and(|default_store| default_store.dir == store_dir) {
        format!("titan {subcommand}")
    } else {
        format!("titan {subcommand} --batch-dir {}", quote_path_for_message(store_dir))
    }
}

/// Returns the command line that runs `subcommand` on the batch that is stored in `batch_dir`.
pub fn batch_command(batch_dir: &Path, subcommand: &str) -> String {
    let id = batch_dir.file_name().unwrap_or_default().display();
    format!("{} {id}", store_command(parent_dir(batch_dir), subcommand))
}

/// Explains how to get an unfinished batch to run in the background on the local machine.
pub fn run_in_background(batch_dir: &Path) -> String {
    const GOAL: &str = "to run the batch in the background on the local machine";
    let [attach, resume] = ["attach", "resume --detach"].map(|subcommand| batch_command(batch_dir, subcommand));
    match lock::batch_holder(batch_dir) {
        Some(owner) if saved_output::is_written_by(batch_dir, &owner) => {
            format!("the batch already runs in the background; show its output with: {attach}")
        }
        Some(owner) => format!("{GOAL}, interrupt {owner}, then run: {resume}"),
        None => format!("{GOAL}, use: {resume}"),
    }
}

/// Formats a message from the manager for the user whose copy of the batch is in `batch_dir`.
pub fn format_explanation(batch_dir: &Path, explanation: &Explanation) -> String {
    explanation.format(&|subcommand| batch_command(batch_dir, subcommand))
}

/// Returns the command line that runs a part of a batch file again, on the same hosts and in the same store. `option`
/// is `--only` or `--force`, and `job_or_task` is `JOB` or `JOB:N`. Returns `None` unless the batch has a batch file.
pub fn rerun_command(batch_dir: &Path, batch: &Batch, option: &str, job_or_task: &str) -> Option<String> {
    batch_file_command(batch_dir, batch, &format!("{option} {}", quote_for_message(job_or_task.as_bytes())))
}

/// Returns the command line that runs the batch's jobs again with `--reuse`. Returns `None` unless the batch has a
/// batch file.
pub fn reuse_command(batch_dir: &Path, batch: &Batch) -> Option<String> {
    let BatchKind::File(file) = &batch.kind else { return None };
    let selection: String =
        file.selection.iter().map(|arg| format!(" {}", quote_for_message(arg.as_bytes()))).collect();
    batch_file_command(batch_dir, batch, &format!("--reuse{selection}"))
}

fn batch_file_command(batch_dir: &Path, batch: &Batch, options: &str) -> Option<String> {
    let arguments = rerun_arguments(batch, options)?;
    Some(in_working_dir(batch, &(store_command(parent_dir(batch_dir), "batch") + &arguments)))
}

/// Like [`rerun_command`], for a reader whose current directory and store are unknown.
pub fn standalone_rerun_command(batch: &Batch, job_or_task: &str) -> Option<String> {
    let arguments = rerun_arguments(batch, &format!("--only {}", quote_for_message(job_or_task.as_bytes())))?;
    Some(format!("cd {} && titan batch{arguments}", quote_path_for_message(&batch.working_dir)))
}

/// Stands for a secret in a suggested command. A shell fails at it, so a pasted command cannot run with a wrong value.
pub const HIDDEN_VALUE: &str = "<hidden-value>";

/// Quotes an argument of `file`, and hides its value if that may be a password, because the reader may be someone else.
fn format_argument(file: &BatchFileInfo, arg: &str) -> String {
    match arg.splitn(3, '=').collect::<Vec<_>>()[..] {
        [option, name, _] if option == "--env" || file.private_variables.contains(name) => {
            format!("{option}={}={HIDDEN_VALUE}", quote_for_message(name.as_bytes()))
        }
        _ => quote_for_message(arg.as_bytes()),
    }
}

fn rerun_arguments(batch: &Batch, options: &str) -> Option<String> {
    let BatchKind::File(file) = &batch.kind else { return None };
    let arguments: String = file.arguments.iter().map(|arg| format!(" {}", format_argument(file, arg))).collect();
    Some(format!(
        "{}{arguments} {options} {}",
        batch.host_request.as_ref().map(StoredHostRequest::format_options).unwrap_or_default(),
        quote_path_for_message(&file.display_path)
    ))
}

/// Returns the command line that checks the hosts of a batch. Returns `None` if a program supplied the hosts.
pub fn check_hosts_command(batch: &Batch) -> Option<String> {
    Some(in_working_dir(batch, &format!("titan hosts{}", batch.host_request.as_ref()?.format_options())))
}

/// Makes `command` run in the directory in which the batch was started, on which its relative paths and the default
/// cluster file depend.
fn in_working_dir(batch: &Batch, command: &str) -> String {
    if std::env::current_dir().is_ok_and(|current_dir| current_dir == batch.working_dir) {
        command.to_owned()
    } else {
        format!("cd {} && {command}", quote_path_for_message(&batch.working_dir))
    }
}

#[cfg(test)]
mod tests {
    use titan_spec::batch::ClusterFileOrigin;

    use super::*;

    const BATCH_DIR: &str = "/my batches/k3f9";

    #[test]
    fn suggested_command_names_store_and_batch() {
        let explanation =
            Explanation::from("BATCH is drained").suggesting("undo with", "host undrain", &["BATCH".into()]);
        assert_eq!(
            format_explanation(Path::new(BATCH_DIR), &explanation),
            "BATCH is drained; undo with: titan host undrain --batch-dir '/my batches' k3f9 BATCH"
        );
    }

    #[test]
    fn rerun_command_keeps_directory_hosts_and_store() {
        let file = BatchFileInfo { path: "/p/a b".into(), display_path: "a b".into(), ..BatchFileInfo::default() };
        let request = StoredHostRequest {
            cluster_file: Some("c.toml".into()),
            origin: Some(ClusterFileOrigin::Argument),
            host_lists: vec!["node[1-2]".to_owned()],
            local_agent_count: Some(0),
            slurm: Some("-p batch".to_owned()),
            ..StoredHostRequest::default()
        };
        let batch = Batch {
            kind: BatchKind::File(file),
            working_dir: "/p".into(),
            host_request: Some(request),
            ..Batch::default()
        };
        assert_eq!(
            rerun_command(Path::new(BATCH_DIR), &batch, "--only", "sim:3").unwrap(),
            "cd /p && titan batch --batch-dir '/my batches' --cluster c.toml --hosts 'node[1-2]' --local \
             --slurm='-p batch' --only sim:3 'a b'"
        );
    }
}
