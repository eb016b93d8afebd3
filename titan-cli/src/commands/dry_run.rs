//! `--dry-run`: shows hosts on stderr, and each task on stdout so that it can be pasted into sh. No host is contacted, and nothing is
//! written.

use std::path::Path;

use titan_collections::SortedSet;
use titan_config::cluster::Reach;
use titan_config::cluster::slots::Slots;
use titan_config::pattern::shell;
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_manager::Rerun;
use titan_project::files::listing::LocalKind;
use titan_project::files::{TaskFiles, listing};
use titan_project::python::Dependencies;
use titan_project::snapshot::list_job;
use titan_spec::batch::{Batch, Job};
use titan_spec::paths::Input;

use crate::exit::Failure;
use crate::tell::{print, to_stderr};

/// Most tasks of a job whose input files are counted.
pub(super) const MAX_LOOKED_AT: u64 = 10_000;

/// Shows where a batch would run, and a line for each host.
pub(super) fn show_place(batch: &Batch) {
    to_stderr(&format!("titan: {}", batch.place.as_deref().unwrap_or(titan_spec::hosts::DEFAULT)));
    for host in &batch.cluster.hosts {
        let slots = match host.slots {
            _ if host.allocated_cores().is_some() => counted(host.guessed_slots().into(), "slot"),
            Slots::Cores => "one slot per core".to_owned(),
            Slots::Exactly(slots) => counted(slots.into(), "slot"),
            Slots::Jobs(jobs) => format!("slots: {jobs}"),
        };
        let way = match &host.reach {
            Reach::Slurm(node) => {
                let (words, from) = match host.login_node() {
                    Some(login) => (node.batch_command("titan-ID"), format!(" from {}", printable(&login.name))),
                    None => (node.command("titan-ID"), String::new()),
                };
                let words: Vec<Vec<u8>> = words.into_iter().map(String::into_bytes).collect();
                format!(
                    ", allocated on demand{from} with: {}",
                    printable(&String::from_utf8_lossy(&shell::for_paste(&words)))
                )
            }
            _ if host.pod().is_some() => ", a Kubernetes pod that is created on demand".to_owned(),
            _ => String::new(),
        };
        to_stderr(&format!("  {}: {slots}{way}", printable(&host.name)));
    }
}

/// Shows the files that all tasks of a job get. Those of a synced project are listed one by one.
pub(super) fn show_shared(batch: &Batch, job: &Job) -> Result<(), Failure> {
    if job.has_venv {
        to_stderr(&format!("  Python environment: from {}", Dependencies::read(&batch.root)?.main_file()));
    }
    match job.has_shared_inputs().then(|| list_job(batch, job, None)) {
        Some(Ok(shared)) => {
            let show = |action: &str, place: &[u8]| {
                to_stderr(&format!("  {action:9} {}", printable(&String::from_utf8_lossy(place))));
            };
            let sent = shared.files.iter().filter(|local| job.sync.is_some() && local.kind != LocalKind::Folder);
            sent.for_each(|local| show("send", &local.place));
            shared.left_out.iter().for_each(|place| show("leave out", place));
            let (count, bytes) = listing::total(&shared.files);
            to_stderr(&format!("  all tasks: {}, {}", counted(count as u64, "file"), human_size(bytes)));
        }
        Some(Err(problem)) => to_stderr(&format!("  all tasks: {problem}")),
        None => {}
    }
    Ok(())
}

/// Prints a task: first a `mkdir` for the folders of its outputs, which a host makes by itself, then the task's line.
pub(super) fn print_task(line: &[u8], files: &TaskFiles) -> Result<(), Failure> {
    let folders: SortedSet<Vec<u8>> = files.outputs.iter().map(|output| output.pattern.known_folder()).collect();
    let folders: Vec<Vec<u8>> = folders.into_iter().filter(|folder| !folder.is_empty()).collect();
    let mut made = Vec::new();
    if !folders.is_empty() {
        let mkdir = [&b"mkdir"[..], b"-p", b"--"].map(<[u8]>::to_vec);
        made = shell::for_paste(&[&mkdir[..], &folders].concat());
        // Joined by `;` and not by `&&`, since a line of sh may hold an `&` or an `||` of its own.
        made.extend(b"; ");
    }
    print([&made, line, b"\n"].concat()).map(drop)
}

/// Tells how many files a task is given, and their size. `task` begins the line. Files that aren't there are no problem if the task waits for
/// others, which may make them.
pub(super) fn show_inputs(task: &str, root: &Path, inputs: &[Input], waits: bool) {
    if inputs.is_empty() {
        return;
    }
    match listing::list(root, inputs) {
        Ok(found) => {
            let (count, bytes) = listing::total(&found);
            to_stderr(&format!("{task}: {}, {}", counted(count as u64, "file"), human_size(bytes)));
        }
        Err(_) if waits => {}
        Err(problem) => to_stderr(&format!("{task}: {problem}")),
    }
}

/// Says when a task may run again on another host.
pub(super) fn when_again(rerun: Rerun) -> &'static str {
    match rerun {
        Rerun::Anytime => {
            "if a task is slow or its host stops responding, Titan may also run the task on a second host"
        }
        Rerun::Unresponsive => "if a task's host stops responding, Titan may also run the task on a second host",
        Rerun::Lost => {
            "after a host failure, Titan reruns a task only when the earlier attempt is known to have stopped"
        }
    }
}
