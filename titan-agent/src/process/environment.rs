//! Environment of a task: what the agent has or a setup has left, then the variables of the job, of the task, and titan's own.

use std::borrow::Cow;
use std::ffi::{CStr, CString, OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};

use titan_collections::SortedMap;
use titan_proto::command::{SETUP_DIRECTORY, VENV_DIRECTORY};

use crate::variables;

/// Variables that no task inherits: those for the agent, and those of a task in which titan itself runs.
const NOT_INHERITED: [&str; 12] = [
    variables::LIFELINE,
    crate::faults::VARIABLE,
    variables::WATCHED,
    variables::LEASE,
    crate::descriptors::VARIABLE,
    variables::SURROUNDINGS,
    "TITAN_TASK_ID",
    "TITAN_ATTEMPT",
    "TITAN_SLOT",
    SETUP_FILE,
    SETUP_DIRECTORY,
    VENV_DIRECTORY,
];

/// Variable that names the file in which a setup leaves its environment.
pub(super) const SETUP_FILE: &str = "TITAN_SETUP_FILE";

/// Text before and after a function's name in the name of its variable, as bash exports it.
const FUNCTION: [&str; 2] = ["BASH_FUNC_", "%%"];

/// Variables that tell the processes of a task, or of a setup, from all others.
const MARKS: [&str; 5] = ["TITAN_BATCH_ID", "TITAN_JOB_ID", "TITAN_TASK_ID", "TITAN_ATTEMPT", SETUP_FILE];

/// Environment that tasks start from, as `NAME=value`, by name. It is made once, since it is the same for all of them.
#[derive(Debug, Default)]
pub(super) struct Inherited(SortedMap<OsString, CString>);

impl Inherited {
    /// Returns the environment of the agent, which is this process.
    pub(super) fn of_agent() -> Arc<Self> {
        static VARIABLES: OnceLock<Arc<Inherited>> = OnceLock::new();
        Arc::clone(VARIABLES.get_or_init(|| Arc::new(Self::new(std::env::vars_os()))))
    }

    /// Makes an environment of these variables, without those that no task inherits.
    pub(super) fn new(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let tasks = variables.into_iter().filter(|(name, _)| !NOT_INHERITED.iter().any(|hidden| name == hidden));
        Self(tasks.filter_map(|(name, value)| entry(&name, &value).map(|entry| (name, entry))).collect())
    }

    fn get(&self, name: &OsStr) -> Option<&OsStr> {
        let entry = self.0.get(name)?.as_bytes();
        Some(OsStr::from_bytes(&entry[name.len() + 1..]))
    }
}

/// Makes `NAME=value`. None: there is a NUL byte in it.
fn entry(name: &OsStr, value: &OsStr) -> Option<CString> {
    CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()).ok()
}

/// Returns a name as it stands in the names of variables.
pub(super) fn in_capitals(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect()
}

/// A variable that no process can get.
#[derive(Debug, thiserror::Error)]
#[error("environment variable {} contains a NUL byte", name.display())]
pub(super) struct NulByteError {
    name: OsString,
}

/// Variables that a task sees.
#[derive(Debug, Default)]
pub(super) struct Environment {
    /// Environment that the task starts from.
    inherited: Arc<Inherited>,
    /// Variables that are set for the task and replace inherited ones.
    set: SortedMap<OsString, OsString>,
}

impl Environment {
    pub(super) fn new(inherited: Arc<Inherited>) -> Self {
        Self { inherited, set: SortedMap::new() }
    }

    pub(super) fn set(&mut self, name: impl Into<OsString>, value: impl Into<OsString>) {
        self.set.insert(name.into(), value.into());
    }

    pub(super) fn get(&self, name: &str) -> Option<&OsStr> {
        let name = OsStr::new(name);
        self.set.get(name).map(OsString::as_os_str).or_else(|| self.inherited.get(name))
    }

    /// Returns the names of the functions that a bash has exported.
    pub(super) fn functions(&self) -> impl Iterator<Item = &[u8]> {
        fn named<V>(variables: &SortedMap<OsString, V>) -> impl Iterator<Item = &[u8]> {
            let [begin, end] = FUNCTION.map(str::as_bytes);
            let names = variables.range(OsString::from(FUNCTION[0])..).map(|(name, _)| name.as_bytes());
            names.map_while(move |name| name.strip_prefix(begin)).filter_map(move |name| name.strip_suffix(end))
        }
        named(&self.inherited.0).chain(named(&self.set))
    }

    /// Returns the entries that tell the processes of this task or setup from all others. Each process has them in its
    /// environment, unless it cleared that.
    pub(super) fn marks(&self) -> Vec<Vec<u8>> {
        let mark = |name: &&str| Some([name.as_bytes(), b"=", self.set.get(OsStr::new(name))?.as_bytes()].concat());
        MARKS.iter().filter_map(mark).collect()
    }

    /// Returns the whole environment, as a process gets it.
    pub(super) fn entries(&self) -> Result<Vec<Cow<'_, CStr>>, NulByteError> {
        let inherited = self.inherited.0.iter().filter(|(name, _)| !self.set.contains_key(*name));
        let inherited = inherited.map(|(_, entry)| Ok(Cow::Borrowed(entry.as_c_str())));
        let set = self
            .set
            .iter()
            .map(|(name, value)| entry(name, value).map(Cow::Owned).ok_or_else(|| NulByteError { name: name.clone() }));
        inherited.chain(set).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(variables: &[(&str, &str)]) -> Environment {
        let variables = variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
        Environment::new(Arc::new(Inherited::new(variables)))
    }

    #[test]
    fn what_is_set_takes_the_place_of_what_was_there() {
        let mut environment = environment(&[("HOME", "/root"), ("EMPTY", ""), ("PATH", "/bin")]);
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
    fn variables_for_the_agent_are_no_affair_of_tasks() {
        let environment = environment(&[(NOT_INHERITED[0], "x"), ("TITAN_TASK_ID", "7"), ("TITAN_COLOUR", "y")]);
        assert_eq!(environment.entries().unwrap(), [c"TITAN_COLOUR=y"]);
    }

    #[test]
    fn functions_of_bash_are_known_by_the_names_of_their_variables() {
        let mut environment =
            environment(&[("BASH", "x"), ("BASH_FUNC_a%%", "() { :; }"), ("BASH_FUNC_", ""), ("C", "")]);
        environment.set("BASH_FUNC_b%%", "() { :; }");
        environment.set("B", "");
        assert_eq!(environment.functions().collect::<Vec<_>>(), [b"a", b"b"]);
    }

    #[test]
    fn a_variable_that_no_environment_can_hold_is_said() {
        let mut environment = environment(&[]);
        environment.set("X", "a\0b");
        assert_eq!(environment.entries().unwrap_err().to_string(), "environment variable X contains a NUL byte");
    }
}
