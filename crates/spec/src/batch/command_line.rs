//! Formats a task's command for people to read and to run by hand.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::templates::shell;
use titan_config::values::split::InputChunk;
use titan_proto::command::CommandArg;

use super::file_lists::InputLists;
use super::input::StdinSpec;
use super::job::{Job, RunSpec};

/// Returns the command of a task, quoted for `sh`. A task of an embedded job has only its name, because nobody can run
/// it by hand.
pub fn command_line(job: &Job, values: &[Vec<u8>], number: u64) -> Vec<u8> {
    command_line_with_inputs(job, values, number, None)
}

/// Returns the command for a message. That is just the script if the user has not chosen its shell.
pub fn command_summary(job: &Job, values: &[Vec<u8>], number: u64) -> Vec<u8> {
    if job.runs_in_default_bash() {
        let script = job.expand_command(values, number, None).pop().unwrap_or_default();
        return script.preview().trim_ascii().to_vec();
    }
    command_line(job, values, number)
}

/// Like [`command_line`], with the paths for `{inputs}` if they are known.
pub fn command_line_with_inputs(job: &Job, values: &[Vec<u8>], number: u64, inputs: Option<&InputLists>) -> Vec<u8> {
    if job.is_embedded {
        return values.first().cloned().unwrap_or_default();
    }
    let args: Vec<Vec<u8>> = job.expand_command(values, number, inputs).iter().map(CommandArg::preview).collect();
    let last_arg = args.last().map(Vec::as_slice).unwrap_or_default();
    let format_command = || match &job.run {
        RunSpec::Shell(script) if job.interpreter_of(last_arg).is_none() && !script.is_of_values() => {
            shell::format_script(last_arg)
        }
        _ => shell::join_quoted(&args),
    };
    if let Some(line) = job.worker_line(values.len()) {
        // A plain pipe would not take the worker's status.
        let quoted_line = shell::join_quoted(&[line.expand_text(values, number)]);
        return [
            b"printf '%s\\n' ",
            &quoted_line[..],
            b" | titan map --local --persistent ",
            &shell::join_quoted(&args),
        ]
        .concat();
    }
    let chunk = if job.stdin.is_chunk() { InputChunk::from_values(values) } else { None };
    match (&job.stdin, chunk) {
        (StdinSpec::FileChunk { path, .. }, Some(chunk)) => {
            [&chunk_command(path, &chunk)[..], b" | ", &shell::join_quoted(&args)].concat()
        }
        (_, Some(_)) => [format_command(), b" # stdin: ".to_vec(), values.concat()].concat(),
        (_, None) => format_command(),
    }
}

/// Returns a shell command that prints a chunk of a file, preceded by the file's header if it has one.
fn chunk_command(path: &Path, InputChunk { header_bytes, body }: &InputChunk) -> Vec<u8> {
    let quoted_path = shell::join_quoted(&[path.as_os_str().as_bytes().to_vec()]);
    let tail = format!("tail -c +{} <", body.start + 1);
    let head = format!(" | head -c {}", body.end - body.start);
    let body_command = [tail.as_bytes(), &quoted_path, head.as_bytes()].concat();
    match header_bytes {
        0 => body_command,
        _ => [format!("{{ head -c {header_bytes} <").as_bytes(), &quoted_path, b"; ", &body_command, b"; }"].concat(),
    }
}
