//! Command arguments with placeholders that the agent fills in. Both tasks and the checks of services use them.

use std::convert::Infallible;
use std::fmt;

use serde::{Deserialize, Serialize};

/// One argument of a command, or the value of a variable. What only the agent knows is inserted on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Word {
    /// The text without what is inserted.
    pub text: Vec<u8>,
    /// What is inserted, at which offsets in `text`, ascending.
    pub blanks: Vec<(u32, Blank)>,
}

/// A part of a word that only the agent knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blank {
    /// The number of the slot that the task runs in.
    Slot,
    /// The address at which others reach this replica of a service.
    Address,
    /// The number of its port of that name.
    Port(String),
    /// The place where another service is reached.
    Service {
        /// Its name.
        name: String,
        /// Name of its port. None: the first.
        port: Option<String>,
    },
}

impl Word {
    /// Returns the text with everything inserted that `fill` knows. An offset beyond the text counts as its end.
    ///
    /// # Errors
    /// `fill` lacks something.
    pub fn filled<E>(&self, fill: impl Fn(&Blank) -> Result<String, E>) -> Result<Vec<u8>, E> {
        let mut whole = Vec::with_capacity(self.text.len());
        let mut from = 0;
        for (at, blank) in &self.blanks {
            let at = (*at as usize).clamp(from, self.text.len());
            whole.extend_from_slice(&self.text[from..at]);
            whole.extend_from_slice(fill(blank)?.as_bytes());
            from = at;
        }
        whole.extend_from_slice(&self.text[from..]);
        Ok(whole)
    }

    /// Returns the text for people, as it would be in the first slot. What nobody knows before stands in braces.
    pub fn shown(&self) -> Vec<u8> {
        let Ok(shown) = self.filled(|blank| Ok::<_, Infallible>(blank.to_string()));
        shown
    }
}

impl fmt::Display for Blank {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slot => f.write_str("1"),
            Self::Address => f.write_str("{address}"),
            Self::Port(name) => write!(f, "{{port.{name}}}"),
            Self::Service { name, port: None } => write!(f, "{{service.{name}}}"),
            Self::Service { name, port: Some(port) } => write!(f, "{{service.{name}.{port}}}"),
        }
    }
}

impl From<&[u8]> for Word {
    fn from(text: &[u8]) -> Self {
        Self { text: text.to_vec(), blanks: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_the_agent_knows_is_inserted_wherever_it_was_named() {
        let word = |text: &[u8], at: &[u32]| Word {
            text: text.to_vec(),
            blanks: at.iter().map(|at| (*at, Blank::Slot)).collect(),
        };
        let filled = |word: &Word| word.filled(|_| Ok::<_, ()>("12".to_owned())).unwrap();
        assert_eq!(filled(&word(b"a-b", &[0, 2, 3])), b"12a-12b12");
        assert_eq!(filled(&Word::from(&b"plain"[..])), b"plain");
        // No template makes these offsets, and they do no harm.
        assert_eq!(filled(&word(b"ab", &[9, 1])), b"ab1212");
        assert_eq!(word(b"a", &[0]).filled(|_| Err(7)), Err(7));
        let service = Blank::Service { name: "db".into(), port: None };
        assert_eq!(Word { text: b"x=".to_vec(), blanks: vec![(2, service)] }.shown(), b"x={service.db}");
    }
}
