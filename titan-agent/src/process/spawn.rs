//! Spawns an attempt's process. On failure, explains the cause and determines whether the task or the host is at fault.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;
use titan_platform::errors::is_resource_shortage;
use titan_platform::spawn::{ProgramSpec, SpawnError, SpawnedProcess};
use titan_proto::failure::{FailureKind, FailureReason};
use titan_proto::message::AttemptOutcome;
use titan_proto::shell::quote_if_needed;

use super::attempt::CommandAttempt;
use super::interpreter::{ExecDiagnosis, ProgramInterpreter, may_be_script};
use super::path_search::is_executable;
use super::shell;

/// Maximum number of times to try to execute a file that is still open for writing (`ETXTBSY`). A file can be in that
/// state briefly after it was written.
const MAX_SPAWN_CALLS: u32 = 20;
const SPAWN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Exit codes with which `sh` reports that its last command was not executable (126) or not found (127).
const EXEC_FAILURE_EXIT_CODES: [i32; 2] = [126, 127];
/// Maximum number of commands in a shell script to check for interpreter problems.
const MAX_DIAGNOSED_COMMANDS: usize = 64;

/// The reason that an attempt's process was not started.
pub(super) enum CommandStartError {
    /// The host is temporarily out of processes, file descriptors or memory.
    ResourceShortage(io::Error),
    /// The program is a script without a shebang line. Contains the outcome to report if the caller does not retry with
    /// `sh`.
    MissingShebang(AttemptOutcome),
    /// The attempt finishes with this outcome.
    Failed(AttemptOutcome),
}

impl From<AttemptOutcome> for CommandStartError {
    fn from(outcome: AttemptOutcome) -> Self {
        Self::Failed(outcome)
    }
}

/// Spawns `program`, retrying while its file is open for writing.
pub(super) fn spawn_with_retry(
    program: &ProgramSpec<'_>,
    attempt: &CommandAttempt,
) -> Result<SpawnedProcess, CommandStartError> {
    for _ in 0..MAX_SPAWN_CALLS {
        match program.spawn() {
            Ok(process) => return Ok(process),
            Err(SpawnError::Exec(error)) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                std::thread::sleep(SPAWN_RETRY_DELAY);
            }
            Err(error) => return Err(classify_spawn_error(program, attempt, error)),
        }
    }
    Err(CommandStartError::Failed(AttemptOutcome::failed(format!(
        "cannot run {}: the file is open for writing (text file busy)",
        program_name(attempt)
    ))))
}

/// Returns the program's name as the user wrote it.
fn program_name(attempt: &CommandAttempt) -> String {
    let first_arg = attempt.command.args.first().map(|arg| &arg.text[..]).unwrap_or_default();
    String::from_utf8_lossy(first_arg).into_owned()
}

fn classify_spawn_error(program: &ProgramSpec<'_>, attempt: &CommandAttempt, error: SpawnError) -> CommandStartError {
    let host_name = &attempt.host.name;
    let format_reason = |cause: &str| {
        FailureReason::new(
            FailureKind::CannotStart,
            format!("cannot start {} on {host_name}: {cause}", program_name(attempt)),
        )
    };
    CommandStartError::Failed(match error {
        SpawnError::Chdir(error) => {
            let working_dir = program.working_dir.as_deref().unwrap_or_default().to_string_lossy();
            AttemptOutcome::host_unsuitable(format!("cannot change to directory {working_dir} on {host_name}: {error}"))
        }
        SpawnError::Setup(error) | SpawnError::Exec(error) if is_resource_shortage(&error) => {
            return CommandStartError::ResourceShortage(error);
        }
        SpawnError::Setup(error) => AttemptOutcome::host_unsuitable(format_reason(&error.to_string())),
        SpawnError::Exec(error) => return classify_exec_error(program, &error, &program_name(attempt), format_reason),
    })
}

/// Determines why `exec` failed, and whether the task or the host is at fault. `name` is the program's name as the user
/// wrote it.
fn classify_exec_error(
    program: &ProgramSpec<'_>,
    error: &io::Error,
    name: &str,
    format_reason: impl Fn(&str) -> FailureReason,
) -> CommandStartError {
    let file = program.resolved_path();
    let os_reason = format_reason(&error.to_string());
    let is_format_error = error.raw_os_error().map(Errno::from_raw_os_error) == Some(Errno::NOEXEC);
    CommandStartError::Failed(match error.kind() {
        io::ErrorKind::ArgumentListTooLong => {
            AttemptOutcome::failed("the argument list is too long for the operating system")
        }
        io::ErrorKind::PermissionDenied if !is_executable(&file) => {
            AttemptOutcome::failed(format_reason(&format!("{error} (chmod +x {})", quote_if_needed(name))))
        }
        io::ErrorKind::PermissionDenied => AttemptOutcome::failed(os_reason),
        _ if is_format_error && may_be_script(&file) => {
            return CommandStartError::MissingShebang(AttemptOutcome::failed(os_reason));
        }
        _ => match ProgramInterpreter::read_from(&file).and_then(|interpreter| interpreter.diagnose(name)) {
            Some(ExecDiagnosis { message, is_program_fault: true }) => AttemptOutcome::failed(format_reason(&message)),
            Some(ExecDiagnosis { message, is_program_fault: false }) => {
                AttemptOutcome::host_unsuitable(format_reason(&message))
            }
            None => AttemptOutcome::host_unsuitable(os_reason),
        },
    })
}

/// Looks for a broken shebang line or a missing interpreter that would explain a nonzero exit code.
///
/// The task's own error message is misleading in these cases. If the interpreter is missing, a shell reports the script
/// as not found. If the shebang line ends in CRLF, the interpreter reports the carriage return as an invalid option.
pub(super) fn diagnose_exit_code(attempt: &CommandAttempt, working_dir: &Path, exit_code: i32) -> Option<String> {
    let args = || attempt.command.args.iter().map(|arg| &arg.text[..]);
    let command_names: Vec<&[u8]> = match shell::extract_script(args()) {
        Some(_) if !EXEC_FAILURE_EXIT_CODES.contains(&exit_code) => return None,
        Some(script) => shell::command_names(script).take(MAX_DIAGNOSED_COMMANDS).collect(),
        None => args().take(1).collect(),
    };
    command_names.into_iter().filter(|name| name.contains(&b'/')).find_map(|name| {
        let diagnosis = ProgramInterpreter::read_from(&working_dir.join(OsStr::from_bytes(name)))?
            .diagnose(&String::from_utf8_lossy(name))?;
        Some(format!("{}: {}", String::from_utf8_lossy(name), diagnosis.message))
    })
}
