//! Recognizes from a task's error messages that it lacks a local file which was not sent to it.

use std::path::Path;

use titan_collections::SortedSet;
use titan_config::pattern::shell;
use titan_config::text::printable;
use titan_engine::tasks::command;
use titan_engine::tasks::spec::workdir;
use titan_project::files::listing;
use titan_project::files::listing::LocalKind;
use titan_project::python::LocalVenv;
use titan_project::snapshot::list_job;
use titan_proto::command::Workdir;
use titan_proto::files::parents;
use titan_spec::batch::{Batch, Job, Kind};
use titan_spec::paths::Input;

use crate::progress::examples::Example;

/// How programs say that a file or module does not exist, in lowercase.
const NOT_FOUND: [&str; 11] = [
    "no such file",
    "not found",
    "no module named",
    "cannot open",
    "can't open",
    "does not exist",
    "cannot find",
    "directory nonexistent",
    "nonexistent directory",
    "non-existent directory",
    "no rule to make",
];
/// How git and its libraries say that there is no `.git`, in lowercase.
const NO_REPOSITORY: [&str; 5] = [
    "not a git repository",
    "invalidgitrepository",
    "notgitrepository",
    "repository not found at",
    "could not find repository",
];

/// Returns a hint if a task has failed because it lacks a file, a directory or a Python module that exists locally.
pub(super) fn hint(batch: &Batch, job: &Job, example: &Example) -> Option<String> {
    path_hint(batch, job, example).or_else(|| module_hint(batch, job, example))
}

fn module_hint(batch: &Batch, job: &Job, example: &Example) -> Option<String> {
    let module = example.stderr.lines().rev().find_map(missing_module)?;
    let venv = LocalVenv::find(&batch.root).filter(|venv| venv.has_module(module))?;
    let remedy = match (job.has_venv, &batch.kind) {
        (true, _) => "add its package to the project's dependencies or to a default dependency group",
        (false, Kind::File(_)) => "set venv = true",
        (false, _) => "add --venv",
    };
    let module = printable(module);
    Some(format!("'{module}' is installed in {}, but tasks do not have it: {remedy}, and start a new batch", venv.name))
}

/// Returns the top-level module that a Python error says is missing.
fn missing_module(error: &str) -> Option<&str> {
    let name = error.split_once("No module named '")?.1.split('\'').next()?;
    (!name.contains(['.', '/']) && !name.is_empty()).then_some(name)
}

fn path_hint(batch: &Batch, job: &Job, example: &Example) -> Option<String> {
    let lines = example.stderr.lines().rev();
    let missing: Vec<String> = lines.flat_map(|line| missing_paths(&batch.root, &example.command, line)).collect();
    if missing.is_empty() || workdir(batch, job) != Workdir::Scratch {
        return None;
    }
    let declared = command::files(job, &example.values, u64::from(example.index) + 1, true).unwrap_or_default();
    let mut inputs = list_job(batch, job, None).unwrap_or_default().files;
    inputs.extend(listing::list(&batch.root, &declared.inputs).unwrap_or_default());
    let missing = || missing.iter().map(|path| path.trim_start_matches("./"));

    let files = inputs.iter().filter(|local| local.kind != LocalKind::Folder && !local.is_outer_link());
    let sent = with_parents(files.map(|local| &local.place[..]));
    let is_unsent = |path: &&str| {
        let matches = local_matches(&batch.root, path);
        !matches.is_empty() && !matches.iter().any(|path| sent.contains(&path[..]))
    };
    if let Some(path) = missing().find(is_unsent) {
        return Some(unsent_file_hint(batch, job, path));
    }

    let created: Vec<Vec<u8>> = declared.outputs.iter().map(|output| output.pattern.known_folder()).collect();
    let existing = with_parents(inputs.iter().map(|local| &local.place).chain(&created).map(Vec::as_slice));
    let is_output = |path: &&str| declared.outputs.iter().any(|output| output.pattern.covers(path.as_bytes()));
    let mut directories = missing().filter(is_output).filter_map(|path| Some(path.rsplit_once('/')?.0));
    let directory = directories.find(|path| batch.root.join(path).is_dir() && !existing.contains(path.as_bytes()))?;
    Some(format!(
        "the directory '{}' exists on this machine, but not in the task directory: if the task writes to it, \
         run 'mkdir -p {}' first, and start a new batch",
        printable(directory),
        quoted(directory)
    ))
}

/// Returns the path if it exists. A shell passes on a pattern that matches nothing, so that stands for its local matches.
fn local_matches(root: &Path, path: &str) -> Vec<Vec<u8>> {
    if root.join(path).exists() {
        return vec![path.into()];
    }
    let pattern = Input::new(path.as_bytes(), true).ok().filter(|_| path.contains('*'));
    let matches = pattern.and_then(|pattern| listing::list(root, &[pattern]).ok()).unwrap_or_default();
    matches.into_iter().map(|local| local.place).collect()
}

fn with_parents<'p>(paths: impl Iterator<Item = &'p [u8]>) -> SortedSet<&'p [u8]> {
    paths.flat_map(|path| parents(path).chain([path])).collect()
}

fn quoted(path: &str) -> String {
    printable(&String::from_utf8_lossy(&shell::for_paste(&[path.into()])))
}

fn unsent_file_hint(batch: &Batch, job: &Job, path: &str) -> String {
    let word = quoted(path);
    let remedy = match (&batch.kind, &job.sync) {
        (Kind::File(_), None) => "add it to 'inputs', or set sync = true to send the whole directory".to_owned(),
        (Kind::File(_), Some(_)) => "add it to 'shared_inputs'".to_owned(),
        (_, None) => format!("add --sync to send the current directory, or --base {word}"),
        (_, Some(_)) => format!("add --base {word}"),
    };
    format!(
        "'{}' exists on this machine, but was not sent to the tasks: {remedy}, and start a new batch",
        printable(path)
    )
}

/// Finds the paths that an error message may complain about, the most likely first. They or their directories exist locally.
fn missing_paths(root: &Path, command: &str, error: &str) -> Vec<String> {
    let says = |texts: &[&str]| texts.iter().any(|text| error.to_lowercase().contains(text));
    if says(&NO_REPOSITORY) && root.join(".git").exists() {
        return vec![".git".to_owned()];
    }
    if !says(&NOT_FOUND) {
        return Vec::new();
    }
    let is_separator = |c: char| c.is_whitespace() || "'\"‘’`:=,;()[]".contains(c);
    let in_quotes = error.split(['\'', '"', '‘', '’']).skip(1).step_by(2);
    let arguments = command
        .split(is_separator)
        .filter(|word| error.split(is_separator).any(|named| Path::new(named).ends_with(word)));
    let paths = error.split(is_separator).filter(|word| word.contains(['/', '.']));
    let module = error.split_once("No module named '").and_then(|(_, rest)| rest.split(['.', '\'']).next());
    let modules = module.into_iter().flat_map(|name| [name.to_owned(), format!("{name}.py"), format!("src/{name}")]);
    let is_inner =
        |path: &String| !path.starts_with('/') && !["", ".", "./"].contains(&path.as_str()) && !path.contains("..");
    // A Node.js package needs the others too.
    let is_installed =
        |name: &str| ["node_modules", "node_modules/.bin"].iter().any(|it| root.join(it).join(name).exists());
    let program = error.rsplit(": ").nth(1).filter(|_| error.ends_with("not found"));
    let packages = in_quotes.clone().chain(program).map(|name| name.split('/').next().unwrap_or(name));
    let node = packages.filter(|name| !["", ".", ".."].contains(name) && is_installed(name)).map(|_| "node_modules");
    let candidates =
        arguments.chain(in_quotes).chain(paths).chain(node).map(str::to_owned).chain(modules).filter(is_inner);
    let whole = |path: String| {
        if path.trim_start_matches("./").starts_with("node_modules/") { "node_modules".to_owned() } else { path }
    };
    let is_local = |path: &String| {
        !local_matches(root, path).is_empty()
            || path.rsplit_once('/').is_some_and(|(parent, _)| root.join(parent).is_dir())
    };
    candidates.filter(is_local).map(whole).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_missing_path_is_found_in_the_messages_of_common_programs() {
        let root = tempfile::tempdir().unwrap();
        for name in ["train.py", "util.py", "my data.csv", "run.sh", ".git"] {
            std::fs::write(root.path().join(name), "").unwrap();
        }
        let missing = |error| missing_paths(root.path(), "python3 train.py --lr 1", error).into_iter().next();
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
        for error in ["fatal: not a git repository (or any parent)", "git.exc.InvalidGitRepositoryError: /tmp/t/1"] {
            assert_eq!(missing(error).unwrap(), ".git");
        }
        for name in ["node_modules/chalk", "node_modules/.bin/tsc"] {
            std::fs::create_dir_all(root.path().join(name)).unwrap();
        }
        for error in ["Error: Cannot find module 'chalk/index'", "sh: 1: tsc: not found"] {
            assert_eq!(missing(error).unwrap(), "node_modules");
        }
    }
}
