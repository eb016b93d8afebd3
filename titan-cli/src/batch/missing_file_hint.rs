//! Detects from a task's stderr that it failed because a local file was not uploaded, and suggests a fix.

use std::collections::BTreeSet;
use std::path::Path;

use titan_config::templates::shell::quote_path_for_message;
use titan_config::text::printable;
use titan_engine::tasks::command;
use titan_engine::tasks::spec::workdir;
use titan_project::environment::python::LocalVenv;
use titan_project::files::listing;
use titan_project::files::listing::InputFileKind;
use titan_project::files::output_catalog::OutputCatalog;
use titan_project::snapshot::list_shared_inputs;
use titan_proto::command::TaskWorkdir;
use titan_proto::files::{outside, parent_dirs};
use titan_spec::batch::{Batch, BatchKind, Job};
use titan_spec::paths::{DeclaredInput, path_from_bytes, printable_path};

use crate::progress::failure_examples::FailureExample;

/// Lowercase phrases with which common programs report a missing file or module.
const NOT_FOUND_PHRASES: [&str; 11] = [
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
/// Lowercase phrases with which Git and its libraries report a missing `.git` directory.
const NO_REPOSITORY_PHRASES: [&str; 5] = [
    "not a git repository",
    "invalidgitrepository",
    "notgitrepository",
    "repository not found at",
    "could not find repository",
];

/// Returns a hint if the task failed to find a file, directory or Python module that exists locally.
pub(super) fn suggest(batch: &Batch, job: &Job, example: &FailureExample) -> Option<String> {
    outside_value_hint(batch, job, example)
        .or_else(|| outside_neighbor_hint(batch, job, example))
        .or_else(|| path_hint(batch, job, example))
        .or_else(|| module_hint(batch, job, example))
}

/// Returns a hint if the command has missed a file in the mirror of the files outside the project.
fn outside_neighbor_hint(batch: &Batch, job: &Job, example: &FailureExample) -> Option<String> {
    let lines = example.stderr.lines().filter(|line| mentions_any(line, &NOT_FOUND_PHRASES));
    let words = lines.flat_map(|line| line.split(is_separator)).filter(|word| outside::is_mirrored(word.as_bytes()));
    let mut local_paths = words.map(|word| outside::to_local_path(word.as_bytes()));
    let path = local_paths.find(|path| batch.root.join(path_from_bytes(path)).exists())?;
    let files =
        command::task_files(job, &example.values, u64::from(example.task_index) + 1, /* runs_in_scratch */ true);
    let own_inputs = listing::list(&batch.root, files.unwrap_or_default().inputs()).unwrap_or_default();
    let inputs = own_inputs.into_iter().chain(list_shared_inputs(batch, job, None).unwrap_or_default().files);
    let task_path = outside::to_task_path(&path);
    let advice = match batch.kind {
        _ if inputs.into_iter().any(|input| *input.task_path == *task_path) => {
            "its path is relative to the task directory, so resolve it with realpath before leaving that directory"
        }
        BatchKind::File(_) => "declare the file in 'inputs'",
        _ => "declare the file with -i",
    };
    Some(format!("the task did not find its copy of '{}': {advice}, and start a new batch", printable_path(&path)))
}

fn is_separator(character: char) -> bool {
    character.is_whitespace() || "'\"‘’`:=,;()[]".contains(character)
}

/// Returns a hint if the command got a local path from the task's values, which means nothing on the host.
fn outside_value_hint(batch: &Batch, job: &Job, example: &FailureExample) -> Option<String> {
    if workdir(batch, job) != TaskWorkdir::Scratch {
        return None;
    }
    let is_missing = |value: &str| {
        let mut lines = example.stderr.lines().filter(|line| mentions_any(line, &NOT_FOUND_PHRASES));
        let is_untranslated =
            |line: &str| line.contains(value) && !line.contains(&*String::from_utf8_lossy(outside::MIRROR_DIR));
        lines.any(is_untranslated) && batch.root.join(value).exists()
    };
    let values = example.values.iter().map(|value| String::from_utf8_lossy(value)).enumerate();
    let (position, value) = values
        .filter(|(_, value)| outside::is_outside(value.as_bytes()) || value.contains("/./"))
        .find(|(_, value)| is_missing(value))?;
    let declaration = match (&batch.kind, example.values.len()) {
        (BatchKind::File(_), _) => "add its placeholder to 'inputs'".to_owned(),
        (_, 1) => "add -i {}".to_owned(),
        _ => format!("add -i {{{}}}", position + 1),
    };
    let advice = match value.split_once("/./") {
        Some((_, task_path)) if !job.inputs.is_empty() => format!(
            "is '{}' in the task directory, but the command got the value as it is: replace '/./' with '/' in the values",
            printable(task_path)
        ),
        Some(_) => format!("was not sent to the task: replace '/./' with '/' in the values, {declaration}"),
        None => format!("exists on this machine, but the task has no copy at that path: {declaration}"),
    };
    Some(format!("'{}' {advice}, and start a new batch", printable(&value)))
}

fn mentions_any(error_line: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| error_line.to_lowercase().contains(phrase))
}

/// Returns a hint if the task failed to import a Python module that is installed in the local virtual environment.
fn module_hint(batch: &Batch, job: &Job, example: &FailureExample) -> Option<String> {
    let module = example.stderr.lines().rev().find_map(missing_module)?;
    let venv = LocalVenv::find(&batch.root).filter(|venv| venv.has_module(module))?;
    let advice = match (job.environment.has_venv(), &batch.kind) {
        (true, _) => "add its package to the project's dependencies or to a default dependency group",
        (false, BatchKind::File(_)) => "set venv = true",
        (false, _) => "add --venv",
    };
    let module = printable(module);
    Some(format!("'{module}' is installed in {}, but tasks do not have it: {advice}, and start a new batch", venv.name))
}

/// Extracts the module name from a Python `No module named` error. Returns `None` unless it is a top-level module.
fn missing_module(error_line: &str) -> Option<&str> {
    let name = error_line.split_once("No module named '")?.1.split('\'').next()?;
    (!name.contains(['.', '/']) && !name.is_empty()).then_some(name)
}

/// Returns a hint if the task's stderr mentions a path that exists locally, but not in the task's directory.
fn path_hint(batch: &Batch, job: &Job, example: &FailureExample) -> Option<String> {
    let lines = example.stderr.lines().rev();
    let candidates: Vec<String> = lines.flat_map(|line| missing_paths(&batch.root, &example.command, line)).collect();
    if candidates.is_empty() || workdir(batch, job) != TaskWorkdir::Scratch {
        return None;
    }
    let task_files =
        command::task_files(job, &example.values, u64::from(example.task_index) + 1, /* runs_in_scratch */ true)
            .unwrap_or_default();
    let mut inputs = list_shared_inputs(batch, job, None).unwrap_or_default().files;
    inputs.extend(listing::list(&batch.root, task_files.inputs()).unwrap_or_default());
    let normalized_candidates = || candidates.iter().map(|path| path.trim_start_matches("./"));

    let uploaded_files =
        inputs.iter().filter(|input| input.kind != InputFileKind::Directory && !input.is_external_symlink());
    let uploaded_paths = with_parent_dirs(uploaded_files.map(|input| &input.task_path[..]));
    let is_not_uploaded = |path: &&str| {
        let matches = local_matches(&batch.root, path);
        !matches.is_empty() && !matches.iter().any(|path| uploaded_paths.contains(&path[..]))
    };
    if let Some(path) = normalized_candidates().find(is_not_uploaded) {
        let is_old = |path: &Vec<u8>| batch.old_outputs().get(path).is_some();
        if job.sync.is_some() && local_matches(&batch.root, path).iter().any(is_old) {
            return Some(format!(
                "'{}' is left from an earlier run, so tasks do not get it: add its job to 'after', or set \
                 accumulate = true, and start a new batch",
                printable(path)
            ));
        }
        // The task got all that these jobs have produced in this run, so the local files are from another one.
        let producers =
            OutputCatalog::new(&batch.jobs, &batch.root).producers(local_matches(&batch.root, path).first()?);
        let is_old_output = job.input_jobs().any(|job| producers.contains(&job));
        return (!is_old_output).then(|| not_uploaded_hint(batch, job, path));
    }

    // Otherwise, the task may have tried to write an output into a directory that exists only locally.
    let output_dirs: Vec<Vec<u8>> = task_files.outputs.iter().map(|output| output.pattern.base_dir()).collect();
    let task_dir_paths =
        with_parent_dirs(inputs.iter().map(|input| &input.task_path[..]).chain(output_dirs.iter().map(Vec::as_slice)));
    let is_output = |path: &&str| task_files.outputs.iter().any(|output| output.pattern.covers(path.as_bytes()));
    let mut output_parent_dirs =
        normalized_candidates().filter(is_output).filter_map(|path| Some(path.rsplit_once('/')?.0));
    let directory =
        output_parent_dirs.find(|path| batch.root.join(path).is_dir() && !task_dir_paths.contains(path.as_bytes()))?;
    Some(format!(
        "the directory '{}' exists on this machine, but not in the task directory: if the task writes to it, \
         make the task first run: mkdir -p {}; then start a new batch",
        printable(directory),
        quote_path_for_message(Path::new(directory))
    ))
}

/// Returns `path` if it exists under `root`, or else the files that it matches as a glob.
///
/// A shell leaves a glob without matches unexpanded, so the glob itself can appear in an error message.
fn local_matches(root: &Path, path: &str) -> Vec<Vec<u8>> {
    if root.join(path).exists() {
        return vec![path.into()];
    }
    if !path.contains('*') {
        return Vec::new();
    }
    let pattern = DeclaredInput::new(path.as_bytes(), /* is_glob */ true).ok();
    let matches = pattern.and_then(|pattern| listing::list(root, [&pattern]).ok()).unwrap_or_default();
    matches.into_iter().map(|input| input.task_path.into()).collect()
}

/// Returns a set of the given paths and all their ancestor directories.
fn with_parent_dirs<'p>(paths: impl Iterator<Item = &'p [u8]>) -> BTreeSet<&'p [u8]> {
    paths.flat_map(|path| parent_dirs(path).chain([path])).collect()
}

fn not_uploaded_hint(batch: &Batch, job: &Job, path: &str) -> String {
    let quoted_path = quote_path_for_message(Path::new(path));
    let advice = match (&batch.kind, &job.sync) {
        (BatchKind::File(_), None) => "add it to 'inputs', or set sync = true to send the whole directory".to_owned(),
        (BatchKind::File(_), Some(_)) => "add it to 'shared_inputs'".to_owned(),
        (_, None) => format!("add --sync to send the current directory, or --base {quoted_path}"),
        (_, Some(_)) => format!("add --base {quoted_path}"),
    };
    format!(
        "'{}' exists on this machine, but was not sent to the tasks: {advice}, and start a new batch",
        printable(path)
    )
}

/// Returns the paths that an error message may refer to, most likely first. Each path or its parent exists locally.
fn missing_paths(root: &Path, command: &str, error_line: &str) -> Vec<String> {
    if mentions_any(error_line, &NO_REPOSITORY_PHRASES) && root.join(".git").exists() {
        return vec![".git".to_owned()];
    }
    if !mentions_any(error_line, &NOT_FOUND_PHRASES) {
        return Vec::new();
    }
    let quoted_tokens = error_line.split(['\'', '"', '‘', '’']).skip(1).step_by(2);
    // The error may mention an argument of the command as part of a longer, absolute path.
    let mentioned_command_args = command
        .split(is_separator)
        .filter(|arg| error_line.split(is_separator).any(|token| Path::new(token).ends_with(arg)));
    let path_tokens = error_line.split(is_separator).filter(|token| token.contains(['/', '.']));
    let module = error_line.split_once("No module named '").and_then(|(_, rest)| rest.split(['.', '\'']).next());
    let module_paths =
        module.into_iter().flat_map(|name| [name.to_owned(), format!("{name}.py"), format!("src/{name}")]);
    let is_inside_root =
        |path: &String| !path.starts_with('/') && !["", ".", "./"].contains(&path.as_str()) && !path.contains("..");
    // A Node.js package depends on other packages, so suggest all of `node_modules`.
    let is_node_package =
        |name: &str| ["node_modules", "node_modules/.bin"].iter().any(|dir| root.join(dir).join(name).exists());
    // A shell reports a missing program as `sh: 1: PROGRAM: not found`.
    let missing_program = if error_line.ends_with("not found") { error_line.rsplit(": ").nth(1) } else { None };
    let package_names = quoted_tokens.clone().chain(missing_program).map(|name| name.split('/').next().unwrap_or(name));
    let node_modules =
        package_names.filter(|name| !["", ".", ".."].contains(name) && is_node_package(name)).map(|_| "node_modules");
    let candidates = mentioned_command_args
        .chain(quoted_tokens)
        .chain(path_tokens)
        .chain(node_modules)
        .map(str::to_owned)
        .chain(module_paths)
        .filter(is_inside_root);
    let collapse_node_modules = |path: String| {
        if path.trim_start_matches("./").starts_with("node_modules/") { "node_modules".to_owned() } else { path }
    };
    let exists_locally = |path: &String| {
        !local_matches(root, path).is_empty()
            || path.rsplit_once('/').is_some_and(|(parent, _)| root.join(parent).is_dir())
    };
    candidates.filter(exists_locally).map(collapse_node_modules).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_missing_path_in_common_error_messages() {
        let root = tempfile::tempdir().unwrap();
        for name in ["train.py", "util.py", "my data.csv", "run.sh", ".git"] {
            std::fs::write(root.path().join(name), "").unwrap();
        }
        let first_candidate =
            |error_line| missing_paths(root.path(), "python3 train.py --lr 1", error_line).into_iter().next();
        assert_eq!(
            first_candidate("python3: can't open file '/tmp/t/1/train.py': [Errno 2] No such file").unwrap(),
            "train.py"
        );
        assert_eq!(first_candidate("ModuleNotFoundError: No module named 'util'").unwrap(), "util.py");
        assert_eq!(
            first_candidate("FileNotFoundError: [Errno 2] No such file or directory: 'my data.csv'").unwrap(),
            "my data.csv"
        );
        assert_eq!(first_candidate("sh: 0: cannot open run.sh: No such file").unwrap(), "run.sh");
        assert_eq!(first_candidate("ModuleNotFoundError: No module named 'numpy'"), None);
        for error_line in ["fatal: not a git repository (or any parent)", "git.exc.InvalidGitRepositoryError: /tmp/t/1"]
        {
            assert_eq!(first_candidate(error_line).unwrap(), ".git");
        }
        for name in ["node_modules/chalk", "node_modules/.bin/tsc"] {
            std::fs::create_dir_all(root.path().join(name)).unwrap();
        }
        for error_line in ["Error: Cannot find module 'chalk/index'", "sh: 1: tsc: not found"] {
            assert_eq!(first_candidate(error_line).unwrap(), "node_modules");
        }
    }
}
