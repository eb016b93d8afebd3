//! The state and the counts of one host.

use titan_manager::journal::Traffic;

#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct HostTally {
    pub name: String,
    pub state: HostState,
    /// Tasks that it completed.
    pub done: u64,
    /// Its number of slots, or 0 if that is unknown.
    pub slots: u32,
    /// Tasks that it runs now.
    pub running: u64,
    /// Bytes of agent that were sent to it.
    pub sent_bytes: u64,
    /// All bytes that went there and came from there.
    pub traffic: Traffic,
    /// Reason why it isn't up, or wasn't at some time, with the remedy.
    pub trouble: Option<(String, Option<String>)>,
    /// True if it was ever there.
    pub has_joined: bool,
    /// True if it was never there, for a reason that only a person can change.
    pub is_hopeless: bool,
    /// True if its slots have less memory than any task needs.
    pub is_too_small: bool,
    /// Number of attempts that failed there through the task's own fault.
    pub failed_attempts: u64,
    /// Number of times that something went wrong there that was no task's own fault.
    pub faults: u64,
    /// True if it gets no tasks for a while because of those faults.
    pub is_quarantined: bool,
    /// True if the user has drained it.
    pub is_drained: bool,
    /// True if the user has declared it dead.
    pub is_declared_dead: bool,
}

impl HostTally {
    /// Returns its state as JSON and stored files spell it.
    pub fn word(&self) -> &'static str {
        match self.state {
            _ if self.is_declared_dead => "down",
            HostState::Healthy if self.is_drained && self.running > 0 => "draining",
            HostState::Healthy if self.is_drained => "drained",
            HostState::Healthy if self.is_quarantined => "quarantined",
            state => state.word(),
        }
    }

    /// Returns its state as shown to users.
    pub fn display_word(&self) -> &'static str {
        display_word(self.word())
    }

    /// True if it was there, and its agent may still be.
    pub fn was_lost(&self) -> bool {
        matches!(self.state, HostState::Unhealthy | HostState::Away | HostState::Restarting)
    }

    /// True if it is there and gets tasks.
    pub fn is_well(&self) -> bool {
        self.state == HostState::Healthy && !self.is_quarantined
    }
}

/// Translates a host state from its JSON spelling to the word shown to users.
pub fn display_word(word: &str) -> &str {
    if word == "away" { "disconnected" } else { word }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HostState {
    #[default]
    Starting,
    Healthy,
    Unhealthy,
    Restarting,
    /// Its connection is gone, and its agent goes on.
    Away,
    /// An engine hasn't lent it yet.
    Queued,
    /// An engine would lend it, and nothing needs it.
    Unused,
    Down,
    /// It belonged to the batch before, and the resumed batch goes on without it.
    LeftOut,
}

impl HostState {
    /// Returns the state that has this word, and whether it stands for a quarantine.
    pub fn of_word(word: &str) -> (Self, bool) {
        let all = [
            Self::Healthy,
            Self::Unhealthy,
            Self::Restarting,
            Self::Away,
            Self::Queued,
            Self::Unused,
            Self::Down,
            Self::LeftOut,
        ];
        match all.into_iter().find(|state| state.word() == word) {
            Some(state) => (state, false),
            None if word.starts_with("drain") => (Self::Healthy, false),
            None if word == "quarantined" => (Self::Healthy, true),
            None => (Self::Starting, false),
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
            Self::Restarting => "restarting",
            Self::Away => "away",
            Self::Queued => "queued",
            Self::Unused => "unused",
            Self::Down => "down",
            Self::LeftOut => "left out",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_was_declared_dead_stays_down_when_it_returns() {
        let drained = HostTally { state: HostState::Healthy, is_drained: true, ..HostTally::default() };
        assert_eq!(drained.word(), "drained");
        assert_eq!(HostTally { is_declared_dead: true, ..drained }.word(), "down");
    }
}
