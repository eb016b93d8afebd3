//! Makes a script fail if it reads a variable that the user has exported, and that its host lacks.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStringExt;

use titan_config::templates::shell::variables::{RequiredVariables, required_variables};
use titan_config::templates::shell::words::is_followed_by_script;
use titan_proto::command::CommandArg;

use super::job::Job;
use super::scripts::{ScriptRules, function_variables, with_sample_words};

impl Job {
    /// Notes which of the variables that the scripts use are exported in this process.
    pub(super) fn find_exported_variables(&mut self) {
        if self.script_rules == ScriptRules::Unchecked {
            return;
        }
        if self.runs_values() {
            let variables = std::env::vars_os().filter(|(_, value)| !value.is_empty());
            self.derived.exported_variables = variables.filter_map(|(name, _)| name.into_string().ok()).collect();
            return;
        }
        let args: Vec<CommandArg> = self.run.templates().iter().map(with_sample_words).collect();
        let mut scripts: Vec<&[u8]> = script_indexes(&args).into_iter().map(|index| &args[index].text[..]).collect();
        let (own_script, functions) = (self.script_text(), self.function_definitions());
        scripts.extend(own_script.as_deref().into_iter().chain(self.setup.as_deref()).chain([&functions[..]]));
        let names =
            scripts.into_iter().flat_map(|script| required_variables(script).all().chain(function_variables(script)));
        let is_exported = |name: &String| std::env::var_os(name).is_some_and(|value| !value.into_vec().is_empty());
        self.derived.exported_variables = names.filter(is_exported).collect();
    }

    /// Returns the variables that the agent must have before it runs `args`. The scripts among them get a check for
    /// the variables that they may set themselves.
    pub fn require_variables(&self, args: &mut [CommandArg]) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        if self.derived.exported_variables.is_empty() {
            return names;
        }
        let indexes = script_indexes(args);
        let mut functions = self.function_definitions();
        if !functions.is_empty() {
            functions.extend(indexes.iter().flat_map(|index| args[*index].text.iter().chain(b"\n")));
            names.extend(self.variables_required_by(&functions).all());
        }
        for index in indexes {
            let script = &mut args[index];
            let RequiredVariables { at_start, at_exit } = self.variables_required_by(&script.text);
            names.extend(at_start);
            if at_exit.is_empty() {
                continue;
            }
            let tests: Vec<String> = at_exit.iter().map(|name| format!("[ \"${{{name}+1}}\" ]")).collect();
            let check = format!("({}) || exit 1", check_command(&at_exit));
            let prefix = format!("{} || trap '{check}' EXIT; ", tests.join(" && "));
            script.text.splice(..0, prefix.bytes());
            for (offset, _) in &mut script.placeholders {
                *offset += prefix.len() as u32;
            }
        }
        names
    }

    /// Surrounds a setup script with the checks of its variables.
    pub fn guard_setup_script(&self, script: &[u8]) -> Vec<u8> {
        let RequiredVariables { at_start, at_exit } = self.variables_required_by(script);
        let mut guarded = script.to_vec();
        if !at_start.is_empty() {
            guarded.splice(..0, format!("{}; ", check_command(&at_start)).bytes());
        }
        if !at_exit.is_empty() {
            guarded.extend(format!("\ntitan_status=$?; {}; (exit $titan_status)", check_command(&at_exit)).bytes());
        }
        guarded
    }

    /// Returns a script that defines the Bash functions that the job sends to its hosts.
    fn function_definitions(&self) -> Vec<u8> {
        let functions = self.env.iter().filter(|variable| variable.name.starts_with(b"BASH_FUNC_"));
        functions.flat_map(|function| [b"f", &function.value.expand_text(&[], 1)[..], b"\n"].concat()).collect()
    }

    fn variables_required_by(&self, script: &[u8]) -> RequiredVariables {
        let RequiredVariables { at_start, at_exit } = required_variables(script);
        let exported = &self.derived.exported_variables;
        RequiredVariables { at_start: &at_start & exported, at_exit: &at_exit & exported }
    }
}

/// Returns a command that makes the shell exit if one of the variables is unset.
fn check_command(names: &BTreeSet<String>) -> String {
    let check = |name| format!("\"${{{name}?is set on your machine, but not on this host; add --env {name}}}\"");
    format!(": {}", names.iter().map(check).collect::<Vec<_>>().join(" "))
}

/// Returns the indexes of the arguments that follow a shell's `-c`.
fn script_indexes(args: &[CommandArg]) -> Vec<usize> {
    let words: Vec<Vec<u8>> = args.iter().map(|arg| arg.text.clone()).collect();
    (0..args.len()).filter(|index| is_followed_by_script(&words[..*index])).collect()
}
