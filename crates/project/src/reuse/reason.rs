//! Why a task is not reused.

use std::collections::BTreeMap;
use std::fmt;

use titan_config::text::pluralize;
use titan_manager::journal::{PartList, SignaturePart};
use titan_proto::files::{REMOVAL_PREFIX, outside};
use titan_proto::id::TaskId;
use titan_spec::paths::printable_path;
use titan_store::naming::TaskNaming;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RerunReason {
    #[error("it has no earlier result")]
    NoResult,
    #[error("--force names it")]
    Forced,
    #[error("it has reuse = false")]
    NeverReused,
    #[error("it declares no files, so Titan cannot see what it reads; declare them, or set reuse = true in its job")]
    UnknownReads,
    #[error("it is a service, or uses one that has state or inputs")]
    Service,
    #[error("tasks may pass data through the service '{0}', which does not set stateful = false")]
    ServiceData(String),
    #[error("it did not complete last time")]
    Unsuccessful,
    #[error("the resumed batch needs its outputs again")]
    Reopened,
    #[error("{}", describe_change(.0, *.1))]
    Changed(SignaturePart, Change),
    /// The files were too many to remember each.
    #[error("its input files have changed")]
    ManyFiles,
    #[error("it has changed since an older version of Titan ran it")]
    LegacyMismatch,
    #[error("{} changed while it last ran", printable_path(.0))]
    ChangedWhileRunning(Vec<u8>),
    #[error("its output {} is missing or has changed", printable_path(.0))]
    Output(Vec<u8>),
    #[error("its output {} does not exist", printable_path(.0))]
    MissingOutput(Vec<u8>),
    #[error("its output {path} cannot be read: {problem}")]
    Unacceptable { path: String, problem: String },
    #[error("its temporary output {} may be needed", printable_path(.0))]
    TemporaryOutput(Vec<u8>),
    #[error("its last run could not put {} into the project", printable_path(.0))]
    OutputNotInPlace(Vec<u8>),
    #[error("it left its files on {0}, and would now write them elsewhere")]
    LeftOnHost(String),
    #[error("it waits for '{0}', whose effects are newer")]
    Predecessor(String),
    #[error("it waits for '{0}', and a detached batch runs the successors of every task that runs")]
    DetachedPredecessor(String),
    #[error("'{0}' needs its temporary outputs")]
    NeededBy(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Added,
    Modified,
    Removed,
}

impl RerunReason {
    /// Returns `true` if the reason may be only that the Python environment has not been installed yet.
    pub fn may_be_python_environment(&self) -> bool {
        matches!(self, Self::Changed(SignaturePart::PythonEnvironment, _) | Self::LegacyMismatch)
    }

    pub fn is_changed_conda_environment(&self) -> bool {
        matches!(self, Self::Changed(SignaturePart::CondaEnvironment, Change::Modified))
    }

    /// Returns the line that explains why a task runs, with `other_count` more tasks of its job.
    pub fn announce(&self, naming: &TaskNaming, task: TaskId, other_count: u64) -> String {
        let others =
            if other_count == 0 { String::new() } else { format!(" and {}", pluralize(other_count, "more task")) };
        format!("running {}{others}: {self}", naming.group_id(task))
    }
}

impl Change {
    /// Returns `None` if the two are equal.
    pub(super) fn between<T: PartialEq>(earlier: Option<&T>, current: Option<&T>) -> Option<Self> {
        match (earlier, current) {
            _ if earlier == current => None,
            (None, _) => Some(Self::Added),
            (_, None) => Some(Self::Removed),
            _ => Some(Self::Modified),
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Added => "is new",
            Self::Modified => "has changed",
            Self::Removed => "is gone",
        })
    }
}

fn describe_change(part: &SignaturePart, change: Change) -> String {
    match part {
        SignaturePart::Command => "its command has changed".to_owned(),
        SignaturePart::Outputs => "the paths of its outputs have changed".to_owned(),
        SignaturePart::Variable(name) => format!("the variable {} {change}", printable_path(name)),
        SignaturePart::Service(name) => format!("the service '{name}' {change}"),
        SignaturePart::PythonEnvironment => format!("the Python environment {change}"),
        SignaturePart::CondaEnvironment => format!("the conda environment {change}"),
        SignaturePart::InputOrder => "the paths in {inputs} have changed".to_owned(),
        SignaturePart::DefaultBash if change == Change::Added => {
            "its result comes from sh, which may have hidden a failed command; to keep it, use --accept".to_owned()
        }
        SignaturePart::DefaultBash => "its interpreter has changed".to_owned(),
        SignaturePart::OldOutputs => "the old outputs in its copy of the project have changed".to_owned(),
        SignaturePart::File(path) => {
            let (path, change) = match (path.strip_prefix(REMOVAL_PREFIX), change) {
                (Some(removed), Change::Added) => (removed, Change::Removed),
                (Some(removed), _) => (removed, Change::Modified),
                (None, _) => (&path[..], change),
            };
            format!("{} {change}", printable_path(&outside::to_local_path(path)))
        }
    }
}

/// Fails with the first part that differs. `is_ignored` gets each such part, with its current value.
pub(super) fn compare_parts(
    earlier: &PartList,
    current: &PartList,
    is_ignored: &dyn Fn(&SignaturePart, Option<u64>) -> bool,
) -> Result<(), RerunReason> {
    if earlier.hash == current.hash {
        return Ok(());
    }
    let has_all_files = earlier.has_all_files && current.has_all_files;
    let mut values: BTreeMap<&SignaturePart, [Option<u64>; 2]> = BTreeMap::new();
    for (side, list) in [earlier, current].into_iter().enumerate() {
        for (part, value) in &list.parts {
            values.entry(part).or_default()[side] = Some(*value);
        }
    }
    for (part, [earlier, current]) in values {
        let is_known = has_all_files || !matches!(part, SignaturePart::File(_));
        if let Some(change) = Change::between(earlier.as_ref(), current.as_ref())
            && is_known
            && !is_ignored(part, current)
        {
            return Err(RerunReason::Changed(part.clone(), change));
        }
    }
    if has_all_files { Ok(()) } else { Err(RerunReason::ManyFiles) }
}
