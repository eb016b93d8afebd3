//! Takes the snapshot of a batch's inputs, and reports what it contains, what has changed since, and what tasks have missed.

use std::path::Path;

use clap::ValueEnum;
use titan_config::pattern::shell;
use titan_config::text::{counted, printable};
use titan_config::units::human_size;
use titan_engine::batch::{Batch, Job, Kind};
use titan_engine::files::listing::{self, Local, LocalKind};
use titan_engine::files::project::SharedFiles;
use titan_engine::snapshot::{self, InputChanges, Snapshot};
use titan_engine::state::dir::BatchDir;
use titan_engine::tasks::spec::workdir;
use titan_manager::journal::Past;
use titan_proto::command::Workdir;
use titan_proto::files::parents;

use crate::exit::{self, Failure};
use crate::progress::announce;
use crate::progress::examples::Example;

/// Maximum number of paths that one message names.
const MAX_NAMED: usize = 6;
/// How programs say that a file or module does not exist, in lowercase.
const NOT_FOUND: [&str; 6] =
    ["no such file", "not found", "no module named", "cannot open", "can't open", "does not exist"];

/// Which version of the shared inputs a resumed batch uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Version {
    /// The files as they were when the batch started
    Old,
    /// The files as they are now
    New,
}

/// Takes the snapshot of a new batch. If that fails, the batch is discarded.
pub(super) fn take_first(batch: &Batch, directory: &BatchDir) -> Result<(), Failure> {
    // A missing --base file fails the tasks instead, as in every release.
    let is_required =
        matches!(batch.kind, Kind::File(_)) || batch.jobs.iter().any(|job| job.sync.is_some() || job.has_venv);
    match Snapshot::is_needed(batch).then(|| take(batch, directory)) {
        Some(Err(failure)) if is_required => {
            directory.discard();
            Err(failure)
        }
        _ => Ok(()),
    }
}

fn take(batch: &Batch, directory: &BatchDir) -> Result<(), Failure> {
    let mut report =
        |job: &Job, shared: &SharedFiles| describe(job, shared).iter().for_each(|line| announce(batch, line));
    snapshot::take(batch, directory.path(), &mut report)
        .map(drop)
        .map_err(|problem| Failure::plain(exit::USAGE, problem))
}

fn describe(job: &Job, SharedFiles { files, left_out }: &SharedFiles) -> Vec<String> {
    let mut lines = Vec::new();
    if job.sync.is_some() {
        let (count, bytes) = listing::total(files);
        let left_out =
            if left_out.is_empty() { String::new() } else { format!("; leaving out {}", named(left_out.iter())) };
        lines.push(format!("syncing {} ({}){left_out}", counted(count as u64, "file"), human_size(bytes)));
    }
    let checkpoint = job.checkpoint.as_ref().filter(|it| !it.path.has_holes()).and_then(|it| it.place(&[], 1).ok());
    let is_sent = |place: &Vec<u8>| {
        let is_inside = |local: &Local| parents(&local.place).chain([&local.place[..]]).any(|above| above == place);
        files.iter().any(|local| local.kind != LocalKind::Folder && is_inside(local))
    };
    if let Some(place) = checkpoint.filter(is_sent) {
        lines.push(format!(
            "every task starts from the local checkpoint {}; to start from the beginning, delete or exclude it",
            named([&place].into_iter())
        ));
    }
    let links: Vec<&Vec<u8>> = files.iter().filter(|local| local.is_outer_link()).map(|local| &local.place).collect();
    if !links.is_empty() {
        lines
            .push(format!("sending symlinks without their targets, which are elsewhere: {}", named(links.into_iter())));
    }
    lines
}

/// Names the first few paths, the outermost first.
pub(super) fn named<'p>(paths: impl Iterator<Item = &'p Vec<u8>>) -> String {
    let mut paths: Vec<&Vec<u8>> = paths.collect();
    paths.sort_by_cached_key(|path| path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).count());
    let names: Vec<String> =
        paths.iter().take(MAX_NAMED).map(|path| printable(&String::from_utf8_lossy(path))).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Reports the inputs that have changed since a batch started, and makes the batch use one version of them.
pub(crate) fn choose(batch: &Batch, directory: &BatchDir, past: &Past, version: Version) -> Result<(), Failure> {
    let of_tasks = snapshot::modified_task_inputs(batch, past);
    if !of_tasks.is_empty() {
        let paths = named(of_tasks.iter());
        announce(
            batch,
            &format!(
                "changed since the batch started: {paths}; the remaining tasks get the new version of per-task inputs"
            ),
        );
    }
    let Some(snapshot) = Snapshot::read(directory.path()) else { return Ok(()) };
    let changes = match (snapshot.changes(batch, directory.path(), past), version) {
        (Ok(changes), _) => changes,
        (Err(problem), Version::New) => return Err(Failure::plain(exit::USAGE, problem)),
        (Err(problem), Version::Old) => {
            announce(batch, &format!("{problem}; using the inputs as they were when the batch started"));
            return Ok(());
        }
    };
    let InputChanges { modified, added, unavailable } = changes;
    if modified.is_empty() && added.is_empty() {
        return Ok(());
    }
    let changed = format!("changed since the batch started: {}", named(modified.iter().chain(&added)));
    if version == Version::New {
        announce(
            batch,
            &format!("{changed}; the remaining tasks get the new version (for the old one, use --inputs old)"),
        );
        return take(batch, directory);
    }
    announce(batch, &format!("{changed}; the remaining tasks get the old version (for the new one, use --inputs new)"));
    if !unavailable.is_empty() {
        let paths = named(unavailable.iter());
        announce(
            batch,
            &format!(
                "the old version of {paths} was too large to store; tasks fail on hosts that do not have it cached"
            ),
        );
    }
    Ok(())
}

/// Returns a hint if a task has failed because it lacks a file that exists locally.
pub(super) fn unsent_hint(batch: &Batch, job: &Job, example: &Example) -> Option<String> {
    let error =
        example.stderr.as_ref().filter(|line| NOT_FOUND.iter().any(|text| line.to_lowercase().contains(text)))?;
    if workdir(batch, job) != Workdir::Scratch {
        return None;
    }
    let path = missing_path(&batch.root, &example.command, error)?;
    let (shown, word) =
        (printable(&path), printable(&String::from_utf8_lossy(&shell::for_paste(&[path.into_bytes()]))));
    let remedy = match (&batch.kind, &job.sync) {
        (Kind::File(_), None) => "add it to 'inputs', or set sync = true to send the whole directory".to_owned(),
        (Kind::File(_), Some(_)) => "add it to 'shared_inputs'".to_owned(),
        (_, None) => format!("add --sync to send the current directory, or --base {word}"),
        (_, Some(_)) => format!("add --base {word}"),
    };
    Some(format!("'{shown}' exists on this machine, but was not sent to the tasks: {remedy}"))
}

/// Finds the local path that an error message complains about.
fn missing_path(root: &Path, command: &str, error: &str) -> Option<String> {
    let is_separator = |c: char| c.is_whitespace() || "'\"‘’`:=,;()[]".contains(c);
    let quoted = error.split(['\'', '"', '‘', '’']).skip(1).step_by(2);
    let arguments = command
        .split(is_separator)
        .filter(|word| error.split(is_separator).any(|named| Path::new(named).ends_with(word)));
    let paths = error.split(is_separator).filter(|word| word.contains(['/', '.']));
    let module = error.split_once("No module named '").and_then(|(_, rest)| rest.split(['.', '\'']).next());
    let modules = module.into_iter().flat_map(|name| [name.to_owned(), format!("{name}.py"), format!("src/{name}")]);
    let is_inner =
        |path: &String| !path.starts_with('/') && !["", ".", "./"].contains(&path.as_str()) && !path.contains("..");
    let mut candidates = arguments.chain(quoted).chain(paths).map(str::to_owned).chain(modules).filter(is_inner);
    candidates.find(|path| root.join(path).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_path_is_found_in_the_messages_of_common_programs() {
        let root = tempfile::tempdir().unwrap();
        for name in ["train.py", "util.py", "my data.csv", "run.sh"] {
            std::fs::write(root.path().join(name), "").unwrap();
        }
        let missing = |error| missing_path(root.path(), "python3 train.py --lr 1", error);
        assert_eq!(
            missing("python3: can't open file '/tmp/t/1/train.py': [Errno 2] No such file").unwrap(),
            "train.py"
        );
        assert_eq!(missing("ModuleNotFoundError: No module named 'util'").unwrap(), "util.py");
        assert_eq!(
            missing("FileNotFoundError: [Errno 2] No such file or directory: 'my data.csv'").unwrap(),
            "my data.csv"
        );
        assert_eq!(missing("sh: 0: cannot open run.sh: No such file").unwrap(), "run.sh");
        assert_eq!(missing("ModuleNotFoundError: No module named 'numpy'"), None);
    }
}
