//! Builds a task's environment variables.
//!
//! The base is the agent's environment, or the environment that the job's setup script produced. The variables of the
//! job, of the task and of Titan itself are applied on top, in that order.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};

use titan_proto::command::{CONDA_DIR_ENV, EPHEMERAL_HOST_ENV, SETUP_DIR_ENV, VENV_DIR_ENV};

use crate::env_vars;

/// Variables that tasks never inherit. Some configure the agent. The others describe the enclosing task when Titan
/// itself is run from inside a task.
const NON_INHERITED_VARS: [&str; 14] = [
    EPHEMERAL_HOST_ENV,
    env_vars::LIFELINE_FD,
    titan_faults::VARIABLE,
    env_vars::SCRATCH_ID,
    env_vars::LEASE_FD,
    env_vars::HOST_ENVIRONMENT,
    "TITAN_TASK_ID",
    "TITAN_ATTEMPT",
    "TITAN_SLOT",
    WORKER_ENV,
    SETUP_FILE_ENV,
    SETUP_DIR_ENV,
    VENV_DIR_ENV,
    CONDA_DIR_ENV,
];

/// Environment variable with the path of the file to which a setup script writes its final environment.
pub(super) const SETUP_FILE_ENV: &str = "TITAN_SETUP_FILE";

/// Environment variable with the number of a persistent worker, which is unique among those that an agent starts.
const WORKER_ENV: &str = "TITAN_WORKER";

/// Prefix and suffix that bash adds to a function's name when it exports the function as a variable.
const BASH_FUNCTION_AFFIXES: [&str; 2] = ["BASH_FUNC_", "%%"];

/// Variables whose combined values uniquely identify the processes of a task or setup script.
const MARKER_VARS: [&str; 6] =
    ["TITAN_BATCH_ID", "TITAN_JOB_ID", "TITAN_TASK_ID", "TITAN_ATTEMPT", WORKER_ENV, SETUP_FILE_ENV];

/// The environment that tasks inherit, as `NAME=value` entries keyed by name. It is built once and shared between
/// tasks.
#[derive(Debug, Default)]
pub(super) struct BaseEnvironment(BTreeMap<OsString, CString>);

impl BaseEnvironment {
    /// Returns the environment of the current process.
    pub(super) fn from_agent() -> Arc<Self> {
        static AGENT_ENVIRONMENT: OnceLock<Arc<BaseEnvironment>> = OnceLock::new();
        Arc::clone(AGENT_ENVIRONMENT.get_or_init(|| Arc::new(Self::new(std::env::vars_os()))))
    }

    /// Creates a base environment from `variables`, omitting those in [`NON_INHERITED_VARS`].
    pub(super) fn new(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let inheritable_vars = variables
            .into_iter()
            .filter(|(name, _)| !NON_INHERITED_VARS.iter().any(|excluded_name| name == excluded_name));
        let mut environment = Self(
            inheritable_vars
                .filter_map(|(name, value)| format_entry(&name, &value).map(|entry| (name, entry)))
                .collect(),
        );
        // A `bash -c` that takes itself for the first shell of an ssh login reads `~/.bashrc`, which would override the
        // job's variables.
        let get = |name| environment.get(OsStr::new(name));
        if get("SSH_CLIENT").or(get("SSH2_CLIENT")).is_some() && get("SHLVL").is_none_or(|level| level == "0") {
            environment.0.insert("SHLVL".into(), c"SHLVL=1".into());
        }
        environment
    }

    fn get(&self, name: &OsStr) -> Option<&OsStr> {
        let entry = self.0.get(name)?.as_bytes();
        Some(OsStr::from_bytes(&entry[name.len() + 1..]))
    }
}

/// Formats a `NAME=value` entry. Returns `None` if the name or value contains a NUL byte.
fn format_entry(name: &OsStr, value: &OsStr) -> Option<CString> {
    CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()).ok()
}

/// Converts the name of a service, port or resource for use in a variable name. For example, `web-ui` becomes `WEB_UI`.
pub(super) fn to_env_name(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect()
}

/// An environment variable cannot be passed to a process because it contains a NUL byte.
#[derive(Debug, thiserror::Error)]
#[error("environment variable {} contains a NUL byte", name.display())]
pub(super) struct NulByteError {
    name: OsString,
}

/// The environment variables of a task or setup script.
#[derive(Debug, Default)]
pub(super) struct TaskEnvironment {
    base: Arc<BaseEnvironment>,
    /// Variables that take precedence over `base`.
    overrides: BTreeMap<OsString, OsString>,
}

impl TaskEnvironment {
    pub(super) fn new(base: Arc<BaseEnvironment>) -> Self {
        Self { base, overrides: BTreeMap::new() }
    }

    pub(super) fn set(&mut self, name: impl Into<OsString>, value: impl Into<OsString>) {
        self.overrides.insert(name.into(), value.into());
    }

    pub(super) fn get(&self, name: &str) -> Option<&OsStr> {
        let name = OsStr::new(name);
        self.overrides.get(name).map(OsString::as_os_str).or_else(|| self.base.get(name))
    }

    /// Returns the variables that were set on top of the base environment.
    pub(super) fn overrides(&self) -> &BTreeMap<OsString, OsString> {
        &self.overrides
    }

    /// Sets the variables that only a persistent worker has.
    pub(super) fn set_worker_vars(&mut self, worker_number: u64) {
        self.set(WORKER_ENV, worker_number.to_string());
        // A first-level `bash -c` also reads `~/.bashrc` if its stdin is a socket.
        if self.get("SHLVL").is_none_or(|level| level == "0") {
            self.set("SHLVL", "1");
        }
    }

    /// Returns the names of the bash functions that were exported with `export -f`.
    pub(super) fn exported_function_names(&self) -> impl Iterator<Item = &[u8]> {
        fn function_names<V>(variables: &BTreeMap<OsString, V>) -> impl Iterator<Item = &[u8]> {
            let [prefix, suffix] = BASH_FUNCTION_AFFIXES.map(str::as_bytes);
            // The names are sorted, so those that start with the prefix are adjacent.
            let names = variables.range(OsString::from(BASH_FUNCTION_AFFIXES[0])..).map(|(name, _)| name.as_bytes());
            names.map_while(move |name| name.strip_prefix(prefix)).filter_map(move |name| name.strip_suffix(suffix))
        }
        function_names(&self.base.0).chain(function_names(&self.overrides))
    }

    /// Returns the `NAME=value` entries that identify the processes of this task or setup script. Every descendant
    /// process has them, unless it cleared its environment.
    pub(super) fn process_markers(&self) -> Vec<Vec<u8>> {
        let to_marker =
            |name: &&str| Some([name.as_bytes(), b"=", self.overrides.get(OsStr::new(name))?.as_bytes()].concat());
        MARKER_VARS.iter().filter_map(to_marker).collect()
    }

    /// Returns all variables as `NAME=value` entries, ready to pass to `exec`.
    pub(super) fn entries(&self) -> Result<Vec<Cow<'_, CStr>>, NulByteError> {
        let base_entries = self.base.0.iter().filter(|(name, _)| !self.overrides.contains_key(*name));
        let base_entries = base_entries.map(|(_, entry)| Ok(Cow::Borrowed(entry.as_c_str())));
        let override_entries = self.overrides.iter().map(|(name, value)| {
            format_entry(name, value).map(Cow::Owned).ok_or_else(|| NulByteError { name: name.clone() })
        });
        base_entries.chain(override_entries).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment_with(variables: &[(&str, &str)]) -> TaskEnvironment {
        let variables = variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
        TaskEnvironment::new(Arc::new(BaseEnvironment::new(variables)))
    }

    #[test]
    fn overrides_replace_base_variables() {
        let mut environment = environment_with(&[("HOME", "/root"), ("EMPTY", ""), ("PATH", "/bin")]);
        environment.set("PATH", "/opt=x");
        environment.set("NEW", "1");
        assert_eq!(environment.get("PATH"), Some(OsStr::new("/opt=x")));
        assert_eq!(environment.get("EMPTY"), Some(OsStr::new("")));
        assert_eq!(environment.get("NONE"), None);
        let entries = environment.entries().unwrap();
        let entries: Vec<&str> = entries.iter().map(|entry| entry.to_str().unwrap()).collect();
        assert_eq!(entries, ["EMPTY=", "HOME=/root", "NEW=1", "PATH=/opt=x"]);
    }

    #[test]
    fn agent_internal_variables_are_not_inherited() {
        let environment =
            environment_with(&[(NON_INHERITED_VARS[0], "x"), ("TITAN_TASK_ID", "7"), ("TITAN_COLOUR", "y")]);
        assert_eq!(environment.entries().unwrap(), [c"TITAN_COLOUR=y"]);
    }

    #[test]
    fn finds_exported_bash_functions() {
        let mut environment =
            environment_with(&[("BASH", "x"), ("BASH_FUNC_a%%", "() { :; }"), ("BASH_FUNC_", ""), ("C", "")]);
        environment.set("BASH_FUNC_b%%", "() { :; }");
        environment.set("B", "");
        assert_eq!(environment.exported_function_names().collect::<Vec<_>>(), [b"a", b"b"]);
    }

    #[test]
    fn nul_byte_in_value_is_rejected() {
        let mut environment = environment_with(&[]);
        environment.set("X", "a\0b");
        assert_eq!(environment.entries().unwrap_err().to_string(), "environment variable X contains a NUL byte");
    }
}
