//! Decides which manager an agent listens to. Managers differ by their epoch, conversations with one manager by their session.
//!
//! A lower epoch is refused. Any other new session that adopts nothing makes the agent stop all its tasks.

use titan_proto::id::{Epoch, SessionId};

/// One conversation with one manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conversation {
    /// Name of the conversation.
    pub session: SessionId,
    /// Epoch of the manager: a later manager of the batch has a higher one.
    pub epoch: Epoch,
}

/// Answer to a manager's hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The first conversation begins.
    Begins,
    /// The current conversation goes on over another connection.
    GoesOn,
    /// The batch's next manager takes over, and running attempts may go on for it. It may ask again if it hasn't heard what there is.
    TakesOver,
    /// The manager has an earlier epoch and is refused.
    IsOver,
    /// The manager wants nothing of the current conversation and its work: the agent ends.
    Ends,
}

/// Decides on a hello for the conversation `asked`. `adopts`: its manager wants to take over what still runs.
pub fn admit(current: Option<Conversation>, asked: Conversation, adopts: bool) -> Admission {
    match current {
        None => Admission::Begins,
        Some(current) if current == asked => Admission::GoesOn,
        Some(current) if asked.epoch < current.epoch => Admission::IsOver,
        Some(_) if adopts => Admission::TakesOver,
        Some(_) => Admission::Ends,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_manager_takes_over_and_an_earlier_one_is_not_heard() {
        let conversation = |session, epoch| Conversation { session: SessionId(session), epoch: Epoch(epoch) };
        let current = Some(conversation(7, 3));
        for (asked, adopts, admission) in [
            (conversation(7, 3), false, Admission::GoesOn),
            (conversation(8, 3), true, Admission::TakesOver),
            (conversation(8, 3), false, Admission::Ends),
            (conversation(7, 2), true, Admission::IsOver),
            (conversation(8, 4), true, Admission::TakesOver),
            (conversation(8, 4), false, Admission::Ends),
        ] {
            assert_eq!(admit(current, asked, adopts), admission, "{asked:?}");
        }
        assert_eq!(admit(None, conversation(1, 1), true), Admission::Begins);
    }
}
