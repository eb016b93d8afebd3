//! The rules for a job with persistent workers, and the line on which such a worker receives a task.
//!
//! The line has the task's values, separated by tabs. Nothing is escaped, so that a plain `read -r` gets every value
//! unchanged, including backslashes and quotes. A task fails if its values cannot be written in this way.

use titan_config::Diagnostic;
use titan_config::templates::{PathPart, Placeholder, Template, ValueSelector};

use super::input::StdinSpec;
use super::job::Job;

/// Why a job cannot have persistent workers.
#[derive(Debug, thiserror::Error)]
pub enum PersistentError {
    #[error("a kernel cannot be a persistent worker")]
    Kernel,
    #[error("the command of a persistent worker cannot have placeholders, because it runs once for many tasks")]
    PlaceholderInCommand,
    #[error("the variables of a persistent worker cannot use the slot number or a service, which differ between tasks")]
    AgentPlaceholderInVariable,
    #[error("a persistent worker reads its tasks from stdin, so they cannot have a stdin of their own")]
    Stdin,
}

impl Diagnostic for PersistentError {
    fn hint(&self) -> Option<String> {
        Some(String::from(match self {
            Self::Kernel => "remove the key",
            Self::PlaceholderInCommand => "read the values from stdin, one line per task",
            Self::AgentPlaceholderInVariable => {
                "use $TITAN_WORKER, or name the service in 'after' and use $TITAN_SERVICE_NAME"
            }
            Self::Stdin => "declare the file as an input, and pass its name as a value",
        }))
    }
}

/// Why a task's values cannot be written as a line.
#[derive(Debug, thiserror::Error)]
pub enum WorkerLineError {
    #[error("a value contains a newline, but a persistent worker reads one line per task")]
    Newline,
    #[error("a value contains a tab, which separates the values for a persistent worker")]
    Tab,
    #[error("a value contains a NUL byte")]
    Nul,
}

impl Job {
    pub(super) fn check_persistent(&self) -> Result<(), PersistentError> {
        let has_agent_placeholder = |value: &Template| value.uses_slot() || value.service_names().next().is_some();
        if !self.is_persistent {
            Ok(())
        } else if !self.is_command() {
            Err(PersistentError::Kernel)
        } else if self.stdin != StdinSpec::Null {
            Err(PersistentError::Stdin)
        } else if self.run.templates().iter().any(Template::has_placeholders) {
            Err(PersistentError::PlaceholderInCommand)
        } else if self.env.iter().any(|variable| has_agent_placeholder(&variable.value)) {
            Err(PersistentError::AgentPlaceholderInVariable)
        } else {
            Ok(())
        }
    }

    /// Checks that a persistent worker can receive these values, if the job has such workers.
    pub fn check_worker_line(&self, values: &[Vec<u8>]) -> Result<(), WorkerLineError> {
        let contains = |byte| values.iter().any(|value| value.contains(&byte));
        if !self.is_persistent {
            Ok(())
        } else if contains(b'\n') {
            Err(WorkerLineError::Newline)
        } else if values.len() > 1 && contains(b'\t') {
            Err(WorkerLineError::Tab)
        } else if contains(0) {
            Err(WorkerLineError::Nul)
        } else {
            Ok(())
        }
    }

    /// Returns the template of the line for a task with `value_count` values, if the job has persistent workers.
    pub fn worker_line(&self, value_count: usize) -> Option<Template> {
        if !self.is_persistent {
            return None;
        }
        let mut line = Template::default();
        for index in 0..value_count {
            if index > 0 {
                line.push_text(b"\t");
            }
            line.push_placeholder(Placeholder::Values {
                selector: ValueSelector::At(index),
                part: PathPart::Full,
                width: 0,
            });
        }
        Some(line)
    }
}
