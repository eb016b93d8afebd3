//! Parses and queries the events that titan writes to stderr with `--progress json`.

use serde_json::Value;
use std::fmt;

/// One line of titan's stderr.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum StderrEvent {
    /// A task changed its state.
    Task { task: u64, state: String, host: Option<String> },
    /// A host changed its state.
    Host { host: String, state: String, reason: Option<String> },
    /// A human-readable message, or a line that is not a recognized event.
    Message(String),
}

/// All events from titan's stderr, in order.
#[derive(Clone, Debug, Default)]
pub struct StderrEventLog(Vec<StderrEvent>);

impl StderrEventLog {
    pub(super) fn push_line(&mut self, line: &str) {
        let event = serde_json::from_str(line).ok().and_then(|value| parse_event(&value));
        self.0.push(event.unwrap_or_else(|| StderrEvent::Message(line.to_owned())));
    }

    /// Returns the number of events.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the completed tasks, in order of completion.
    pub fn completed_tasks(&self) -> Vec<u64> {
        self.tasks_in_state("COMPLETED", None)
    }

    /// Returns the tasks that completed on `host`.
    pub fn tasks_completed_on(&self, host: &str) -> Vec<u64> {
        self.tasks_in_state("COMPLETED", Some(host))
    }

    /// Returns the tasks that started on `host`, with one entry per attempt.
    pub fn tasks_started_on(&self, host: &str) -> Vec<u64> {
        self.tasks_in_state("RUNNING", Some(host))
    }

    /// Returns the number of times that `task` has started.
    pub fn start_count(&self, task: u64) -> usize {
        let is_start = |event: &&StderrEvent| matches!(event, StderrEvent::Task { task: event_task, state, .. } if *event_task == task && state == "RUNNING");
        self.0.iter().filter(is_start).count()
    }

    /// Returns the tasks that started on `host` and have not completed on any host.
    pub fn tasks_running_on(&self, host: &str) -> Vec<u64> {
        let completed = self.completed_tasks();
        self.tasks_started_on(host).into_iter().filter(|task| !completed.contains(task)).collect()
    }

    /// Returns `true` if `host` has completed at least two tasks and is running at least one more.
    pub fn is_midway_on(&self, host: &str) -> bool {
        self.tasks_completed_on(host).len() >= 2 && !self.tasks_running_on(host).is_empty()
    }

    /// Returns the states that `host` has been in, in order and without consecutive duplicates.
    pub fn host_states<'e>(&'e self, host: &str) -> Vec<&'e str> {
        let to_state = |event: &'e StderrEvent| match event {
            StderrEvent::Host { host: event_host, state, .. } if event_host == host => Some(state.as_str()),
            _ => None,
        };
        let mut states: Vec<&str> = self.0.iter().filter_map(to_state).collect();
        states.dedup();
        states
    }

    /// Returns `true` if `host` has ever been in `state`.
    pub fn host_was_in_state(&self, host: &str, state: &str) -> bool {
        self.host_states(host).contains(&state)
    }

    /// Returns `true` if the latest state of `host` is `healthy`.
    pub fn is_healthy(&self, host: &str) -> bool {
        self.host_states(host).last() == Some(&"healthy")
    }

    /// Returns the human-readable messages, joined by newlines.
    pub fn messages(&self) -> String {
        let to_message = |event: &StderrEvent| match event {
            StderrEvent::Message(line) => Some(line.clone()),
            _ => None,
        };
        self.0.iter().filter_map(to_message).collect::<Vec<_>>().join("\n")
    }

    fn tasks_in_state(&self, required_state: &str, required_host: Option<&str>) -> Vec<u64> {
        let matches_host = |host: &Option<String>| required_host.is_none() || host.as_deref() == required_host;
        let to_task = |event: &StderrEvent| match event {
            StderrEvent::Task { task, state, host } if state == required_state && matches_host(host) => Some(*task),
            _ => None,
        };
        self.0.iter().filter_map(to_task).collect()
    }
}

impl fmt::Display for StderrEventLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for event in &self.0 {
            match event {
                StderrEvent::Task { task, state, host } => {
                    writeln!(f, "task {task} {state} {}", host.as_deref().unwrap_or_default())?;
                }
                StderrEvent::Host { host, state, reason } => {
                    writeln!(f, "host {host} {state} {}", reason.as_deref().unwrap_or_default())?;
                }
                StderrEvent::Message(line) => writeln!(f, "{line}")?,
            }
        }
        Ok(())
    }
}

fn parse_event(value: &Value) -> Option<StderrEvent> {
    let string_field = |key: &str| value[key].as_str().map(str::to_owned);
    match value["type"].as_str()? {
        "task" => Some(StderrEvent::Task {
            task: value["task"].as_u64()?,
            state: string_field("state")?,
            host: string_field("host"),
        }),
        "host" => Some(StderrEvent::Host {
            host: string_field("host")?,
            state: string_field("state")?,
            reason: string_field("reason"),
        }),
        "message" => Some(StderrEvent::Message(string_field("text")?)),
        _ => None,
    }
}
