//! Groups the tasks that did not complete by their reasons.

use std::collections::HashMap;

use titan_collections::SortedSet;
use titan_manager::{HostId, TaskLifecycle};
use titan_proto::id::TaskId;

/// Maximum number of groups. Tasks that would need another group are omitted.
const MAX_GROUPS: usize = 1_000;

/// Tasks whose reasons differ only in the names that they mention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureGroup {
    /// FAILED or CANCELLED.
    pub state: TaskLifecycle,
    /// Why the first task in the group did not complete.
    pub reason: String,
    /// True if the reason of another task differs from `reason`.
    pub has_varying_reasons: bool,
    pub tasks: Vec<TaskId>,
    /// The hosts on which the tasks' last attempts ran.
    pub hosts: SortedSet<HostId>,
}

impl FailureGroup {
    pub fn is_cancelled(&self) -> bool {
        self.state == TaskLifecycle::Cancelled
    }

    /// Returns up to `count` tasks, in task order instead of the order in which they finished.
    pub fn first_tasks(&self, count: usize) -> Vec<TaskId> {
        let mut first_tasks: Vec<TaskId> = Vec::new();
        for task in &self.tasks {
            first_tasks.insert(first_tasks.partition_point(|other| other < task), *task);
            first_tasks.truncate(count);
        }
        first_tasks
    }
}

/// The failure groups of a batch, in the order of their first tasks.
#[derive(Debug, Clone, Default)]
pub struct FailureGroups {
    groups: Vec<FailureGroup>,
    /// Maps `is_cancelled` and the normalized reason to an index into `groups`.
    indexes: HashMap<(bool, String), usize>,
}

impl FailureGroups {
    pub fn as_slice(&self) -> &[FailureGroup] {
        &self.groups
    }

    pub fn add(&mut self, task: TaskId, state: TaskLifecycle, reason: &str, host: Option<HostId>) {
        let key = (state == TaskLifecycle::Cancelled, normalize_reason(reason));
        if let Some(index) = self.indexes.get(&key) {
            let group = &mut self.groups[*index];
            group.has_varying_reasons |= group.reason != reason;
            group.tasks.push(task);
            group.hosts.extend(host);
        } else if self.groups.len() < MAX_GROUPS {
            self.indexes.insert(key, self.groups.len());
            let hosts = host.into_iter().collect();
            let reason = reason.to_owned();
            self.groups.push(FailureGroup { state, reason, has_varying_reasons: false, tasks: vec![task], hosts });
        }
    }

    /// Removes tasks that run again. Returns how many of them were FAILED.
    pub fn remove(&mut self, tasks: &SortedSet<TaskId>) -> u64 {
        let mut failed_count = 0;
        for group in &mut self.groups {
            let previous_len = group.tasks.len();
            group.tasks.retain(|task| !tasks.contains(task));
            failed_count += if group.is_cancelled() { 0 } else { (previous_len - group.tasks.len()) as u64 };
        }
        self.groups.retain(|group| !group.tasks.is_empty());
        let keys = self.groups.iter().map(|group| (group.is_cancelled(), normalize_reason(&group.reason)));
        self.indexes = keys.zip(0..).collect();
        failed_count
    }
}

/// Removes the names from a failure reason, so that similar failures have the same text.
///
/// A name is quoted text, the word after "output", or the number of the task after a leading "task".
fn normalize_reason(reason: &str) -> String {
    let mut words: Vec<&str> = Vec::new();
    let mut is_in_quotes = false;
    for word in reason.split(' ') {
        let trimmed = word.trim_end_matches([':', ',', ';', '.']);
        let opens_quote = !is_in_quotes && word.starts_with('\'');
        if is_in_quotes || opens_quote {
            is_in_quotes = !trimmed.ends_with('\'') || (opens_quote && trimmed.len() == 1);
            words.extend(opens_quote.then_some("''"));
        } else if words.last() == Some(&"output") {
            words.push("''");
        } else if words == ["task"] {
            let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
            words.push(if is_number { "''" } else { word.split_once(':').map_or(word, |(job_name, _)| job_name) });
        } else {
            words.push(word);
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalized_reasons_ignore_only_names() {
        for (reason, other_reason) in [
            ("its input 'a b' isn't there", "its input 'c' isn't there"),
            ("it made no output o/7", "it made no output o/8"),
            ("cannot write its output a: No space left", "cannot write its output b: No space left"),
            ("task 1 of a FAILED", "task 22 of a FAILED"),
            ("task a:1 FAILED", "task a:22 FAILED"),
        ] {
            assert_eq!(normalize_reason(reason), normalize_reason(other_reason));
        }
        for (reason, other_reason) in [
            ("exit 3", "exit 4"),
            ("can't open 'a' here", "can't open 'a' there"),
            ("task 1 of a", "task 1 of b"),
            ("task a:1 FAILED", "task b:1 FAILED"),
            ("task a1 FAILED", "task a2 FAILED"),
        ] {
            assert_ne!(normalize_reason(reason), normalize_reason(other_reason));
        }
    }
}
