//! The columns in which `titan tasks` and the report show a task.

use std::fmt::Write as _;
use std::time::Duration;

use titan_config::text::push_printable_str;
use titan_config::units::{human_duration, human_size};
use titan_store::history::TaskView;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskColumn {
    Id,
    State,
    Host,
    Attempts,
    Duration,
    Memory,
    Values,
    Reason,
}

impl TaskColumn {
    pub const ALL: [Self; 8] =
        [Self::Id, Self::State, Self::Host, Self::Attempts, Self::Duration, Self::Memory, Self::Values, Self::Reason];

    pub fn title(self) -> &'static str {
        match self {
            Self::Id => "id",
            Self::State => "state",
            Self::Host => "host",
            Self::Attempts => "attempts",
            Self::Duration => "duration",
            Self::Memory => "memory",
            Self::Values => "values",
            Self::Reason => "reason",
        }
    }

    pub fn is_numeric(self) -> bool {
        matches!(self, Self::Attempts | Self::Duration | Self::Memory)
    }

    /// Appends a task's cell to `text`, with control characters escaped. The cell is empty if nothing is known.
    pub fn write(self, task: &TaskView<'_>, text: &mut String) {
        match self {
            Self::Id => {
                let _ = write!(text, "{}", task.id());
            }
            Self::State => text.push_str(task.state.as_str()),
            Self::Host => push_printable_str(text, task.host_name().unwrap_or_default()),
            Self::Attempts => {
                let _ = write!(text, "{}", task.attempt_count());
            }
            Self::Duration => text.extend(task.run_time_us().map(Duration::from_micros).map(human_duration)),
            Self::Memory => text
                .extend(task.process().map(|process| process.max_rss_bytes).filter(|bytes| *bytes > 0).map(human_size)),
            Self::Values => task.write_values(text),
            Self::Reason => push_printable_str(text, &task.remark().unwrap_or_default()),
        }
    }

    /// Returns the text of [`Self::write`].
    pub fn text(self, task: &TaskView<'_>) -> String {
        let mut text = String::new();
        self.write(task, &mut text);
        text
    }
}
