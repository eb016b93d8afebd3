//! Decides which shell runs each script of a job, and rejects the scripts that it would misread.

use serde::{Deserialize, Serialize};
use titan_config::Diagnostic;
use titan_config::templates::shell::{Interpreter, lint, operators, quote_for_message};
use titan_config::text::{printable, shorten};
use titan_config::toml_file::toml_quote;
use titan_proto::command::CommandArg;
use titan_proto::service::ServiceProbe;

use super::builder::JobOption;
use super::job::{Job, RunSpec};

/// Maximum length of one argument that passes a script. Linux accepts 128 KiB, and the agent may add some text.
const MAX_SCRIPT_ARG_BYTES: usize = 120 << 10;

/// How the scripts of a job run, unless it has an interpreter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScriptRules {
    /// In `/bin/sh`, whatever they contain. This is how the batches of formats up to 6 were started.
    #[default]
    Unchecked,
    /// In the shell of their `#!` line, or else in `/bin/sh`.
    Sh,
    /// Like [`Self::Sh`], but the tasks' script defaults to [`Interpreter::strict_bash`].
    StrictBash,
}

/// Where a job is defined, which determines how messages spell its options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOrigin {
    CommandLine,
    BatchFile,
    Program,
}

#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error("the line '#!{0}' does not name sh, bash or dash with valid options")]
    UnsupportedShebang(String),
    #[error("the script uses Bash's '{0}', which sh may silently misread")]
    BashSyntax(String),
    #[error("the script passes the escape '{0}' to echo, which Bash prints as it is")]
    EchoEscape(String),
    #[error("'{0}' would be an argument of the program, because no shell runs the command")]
    ShellOperator(String),
    #[error("the script has Windows line endings, which the shell would take as part of each line's last word")]
    WindowsLineEndings,
}

impl Diagnostic for ScriptError {
    fn hint(&self) -> Option<String> {
        Some(self.hint_for(JobOrigin::CommandLine))
    }
}

impl ScriptError {
    pub fn hint_for(&self, origin: JobOrigin) -> String {
        match (self, origin) {
            (Self::UnsupportedShebang(_), _) => "save the script as a file, and run that file".to_owned(),
            (Self::WindowsLineEndings, _) => "remove the carriage returns, for example with tr -d '\\r'".to_owned(),
            (Self::BashSyntax(_), _) => {
                format!(
                    "{}; or, if it is meant for sh, {}",
                    origin.set_interpreter("bash"),
                    origin.set_interpreter("sh")
                )
            }
            (Self::EchoEscape(_), _) => format!("use printf, or {}", origin.set_interpreter("sh")),
            (Self::ShellOperator(_), JobOrigin::CommandLine) => "pass the command as a script: -s 'SCRIPT'".to_owned(),
            (Self::ShellOperator(_), JobOrigin::BatchFile) => "write the command as a script: shell = \"…\"".to_owned(),
            (Self::ShellOperator(_), JobOrigin::Program) => "write the command as a script: Command::shell".to_owned(),
        }
    }
}

impl JobOrigin {
    /// Explains how to set a job's interpreter.
    pub fn set_interpreter(self, interpreter: &str) -> String {
        match self {
            Self::CommandLine => format!("add --interpreter {}", quote_for_message(interpreter.as_bytes())),
            Self::BatchFile => format!("set interpreter = {}", printable(&toml_quote(interpreter))),
            Self::Program => format!("add .interpreter({interpreter:?})"),
        }
    }
}

impl Job {
    /// Returns the shell of a task's or a probe's `script`. `None` stands for `/bin/sh`.
    pub fn interpreter_of(&self, script: &[u8]) -> Option<Interpreter> {
        let chosen = self.chosen_interpreter(script);
        if self.interpreter.is_some() || self.script_rules != ScriptRules::StrictBash {
            return chosen;
        }
        let strict = Interpreter::strict_bash();
        match chosen {
            Some(shell) if shell.is_bash() && shell.options.is_empty() => {
                Some(Interpreter { options: strict.options, ..shell })
            }
            Some(shell) => Some(shell),
            None => Some(strict),
        }
    }

    /// Returns `true` if the job has a script that runs in Bash, unless its `#!` line names another shell.
    pub fn runs_in_default_bash(&self) -> bool {
        self.script_rules == ScriptRules::StrictBash
            && self.interpreter.is_none()
            && matches!(self.run, RunSpec::Shell(_))
    }

    /// Returns the shell that the job's interpreter or the script's `#!` line names.
    pub fn chosen_interpreter(&self, script: &[u8]) -> Option<Interpreter> {
        if self.interpreter.is_some() || self.script_rules == ScriptRules::Unchecked {
            return self.interpreter.clone();
        }
        Interpreter::parse(&shebang(script)?).ok()
    }

    /// Returns the script of the tasks, with an ordinary word for each placeholder.
    pub fn script_text(&self) -> Option<Vec<u8>> {
        script_text(&self.run)
    }

    /// Returns `true` if each task's values are its script.
    pub fn runs_values(&self) -> bool {
        matches!(&self.run, RunSpec::Shell(script) if script.is_of_values())
    }

    /// Returns the program and the arguments that run a script.
    pub(super) fn shell_args(&self, script: CommandArg) -> Vec<CommandArg> {
        let Interpreter { program, options } = self.interpreter_of(&script.text).unwrap_or_else(Interpreter::system_sh);
        let args = [program].into_iter().chain(options).chain(["-c".to_owned()]);
        args.map(|arg| CommandArg::from(arg.as_bytes())).chain([script]).collect()
    }

    /// Returns the mistakes in the job's command and scripts, each with the option that has it.
    pub(super) fn check_scripts(&self) -> Vec<(JobOption, ScriptError)> {
        let mut errors = Vec::new();
        if self.script_rules == ScriptRules::Unchecked {
            return errors;
        }
        let mut runs =
            vec![(if self.script_text().is_some() { JobOption::Shell } else { JobOption::Command }, &self.run)];
        if let Some(service) = &self.service {
            let liveness = service.liveness.iter().map(|liveness| (JobOption::Liveness, &liveness.probe));
            for (option, probe) in liveness.chain([(JobOption::Ready, &service.readiness_probe)]) {
                if let ServiceProbe::Command(run) = probe {
                    runs.push((option, run));
                }
            }
        }
        for (option, run) in runs {
            let result = match script_text(run) {
                Some(script) => self.check_task_script(&script),
                None => operators::find_misplaced(run.templates())
                    .map_or(Ok(()), |word| Err(ScriptError::ShellOperator(word))),
            };
            errors.extend(result.err().map(|error| (option, error)));
        }
        if let Some(Err(error)) = self.setup.as_deref().map(|setup| self.check_script(setup, false)) {
            errors.push((JobOption::Setup, error));
        }
        errors
    }

    /// Checks the values of a task, if they are its script.
    pub fn check_value_script(&self, values: &[Vec<u8>]) -> Result<(), ScriptError> {
        if self.script_rules == ScriptRules::Unchecked || !self.runs_values() {
            return Ok(());
        }
        self.check_task_script(&values.join(&b' '))
    }

    fn check_task_script(&self, script: &[u8]) -> Result<(), ScriptError> {
        let defaults_to_bash = self.script_rules == ScriptRules::StrictBash;
        if defaults_to_bash
            && self.chosen_interpreter(script).is_none()
            && let Some(escape) = lint::find_echo_escape(script)
        {
            return Err(ScriptError::EchoEscape(escape));
        }
        // The agent chooses Bash for a script that calls an exported function.
        let is_exported = |name: String| {
            self.derived.exported_variables.contains(&name)
                || self.env.iter().any(|variable| variable.name == name.as_bytes())
        };
        self.check_script(script, defaults_to_bash || function_variables(script).any(is_exported))
    }

    fn check_script(&self, script: &[u8], defaults_to_bash: bool) -> Result<(), ScriptError> {
        if script.split_inclusive(|byte| *byte == b'\n').next().is_some_and(|line| line.ends_with(b"\r\n")) {
            return Err(ScriptError::WindowsLineEndings);
        }
        if let Some(line) = shebang(script).filter(|line| Interpreter::parse(line).is_err()) {
            return Err(ScriptError::UnsupportedShebang(shorten(&line)));
        }
        if defaults_to_bash || self.chosen_interpreter(script).is_some() {
            return Ok(());
        }
        let is_set = |name: &str| self.env.iter().any(|variable| variable.name == name.as_bytes());
        lint::find_bash_syntax(script, &is_set).map_or(Ok(()), |syntax| Err(ScriptError::BashSyntax(shorten(&syntax))))
    }
}

/// If the script at the end of `args` is too long for one argument, passes it in several, which the shell joins.
pub fn split_long_script(args: &mut Vec<CommandArg>) {
    let Some(script) = args.pop_if(|script| script.text.len() > MAX_SCRIPT_ARG_BYTES) else { return };
    let mut parts: Vec<CommandArg> = script.text.chunks(MAX_SCRIPT_ARG_BYTES).map(CommandArg::from).collect();
    for (offset, placeholder) in script.placeholders {
        let index = (offset as usize / MAX_SCRIPT_ARG_BYTES).min(parts.len() - 1);
        parts[index].placeholders.push((offset - (index * MAX_SCRIPT_ARG_BYTES) as u32, placeholder));
    }
    let references: String = (1..=parts.len()).map(|number| format!("${{{number}}}")).collect();
    let shell_name = args[0].clone();
    args.extend([format!("eval \"set --; {references}\"").as_bytes().into(), shell_name]);
    args.extend(parts);
}

/// Returns the script's `#!` line, without those two characters.
fn shebang(script: &[u8]) -> Option<String> {
    let line = script.trim_ascii_start().strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    Some(String::from_utf8_lossy(line.trim_ascii()).into_owned())
}

fn script_text(run: &RunSpec) -> Option<Vec<u8>> {
    if let RunSpec::Shell(script) = run { Some(with_sample_words(script.template()).text) } else { None }
}

pub(super) fn with_sample_words(template: &titan_config::templates::Template) -> CommandArg {
    template.expand_with(&[], 1, |_, _| "…".into())
}

/// Returns, for each command of a script, the variable in which Bash would export a function of that name.
pub(super) fn function_variables(script: &[u8]) -> impl Iterator<Item = String> {
    lint::command_names(script).into_iter().map(|name| format!("BASH_FUNC_{name}%%"))
}
