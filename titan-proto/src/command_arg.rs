//! Command arguments with placeholders that the agent expands. Used by tasks and by service probes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A command argument or environment variable value, with placeholders for values that only the agent knows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandArg {
    /// The literal text, without the placeholders.
    pub text: Vec<u8>,
    /// The placeholders and their byte offsets in `text`, in ascending order.
    pub placeholders: Vec<(u32, AgentPlaceholder)>,
}

/// A placeholder for a value that is only known on the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentPlaceholder {
    /// The number of the slot that the task runs in.
    Slot,
    /// The IP address of the service replica that the command belongs to.
    Address,
    /// The number of the named port of the service replica that the command belongs to.
    Port(String),
    /// The endpoint of another service.
    Service {
        /// Name of the service.
        name: String,
        /// Name of the port. Defaults to the service's first port.
        port: Option<String>,
    },
    /// What makes a path in the task directory absolute: that directory and a slash. It is empty if a shell would need
    /// quotes around it.
    TaskDirPrefix,
}

impl CommandArg {
    /// Returns the text with each placeholder replaced by its value from `resolve`.
    ///
    /// Offsets past the end of the text are clamped.
    ///
    /// # Errors
    /// Returns the first error from `resolve`.
    pub fn expand<E>(&self, resolve: impl Fn(&AgentPlaceholder) -> Result<String, E>) -> Result<Vec<u8>, E> {
        let mut expanded = Vec::with_capacity(self.text.len());
        let mut start = 0;
        for (offset, placeholder) in &self.placeholders {
            let offset = (*offset as usize).clamp(start, self.text.len());
            expanded.extend_from_slice(&self.text[start..offset]);
            expanded.extend_from_slice(resolve(placeholder)?.as_bytes());
            start = offset;
        }
        expanded.extend_from_slice(&self.text[start..]);
        Ok(expanded)
    }

    /// Returns the text for display. [`AgentPlaceholder::Slot`] is shown as `1`, and other placeholders as their name
    /// in braces.
    pub fn preview(&self) -> Vec<u8> {
        let Ok(text) = self.expand(|placeholder| Ok::<_, !>(placeholder.to_string()));
        text
    }
}

impl fmt::Display for AgentPlaceholder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Slot => f.write_str("1"),
            Self::TaskDirPrefix => Ok(()),
            Self::Address => f.write_str("{address}"),
            Self::Port(name) => write!(f, "{{port.{name}}}"),
            Self::Service { name, port: None } => write!(f, "{{service.{name}}}"),
            Self::Service { name, port: Some(port) } => write!(f, "{{service.{name}.{port}}}"),
        }
    }
}

impl From<&[u8]> for CommandArg {
    fn from(text: &[u8]) -> Self {
        Self { text: text.to_vec(), placeholders: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expand_inserts_placeholder_values_at_their_offsets() {
        let arg = |text: &[u8], offsets: &[u32]| CommandArg {
            text: text.to_vec(),
            placeholders: offsets.iter().map(|offset| (*offset, AgentPlaceholder::Slot)).collect(),
        };
        let expand = |arg: &CommandArg| arg.expand(|_| Ok::<_, ()>("12".to_owned())).unwrap();
        assert_eq!(expand(&arg(b"a-b", &[0, 2, 3])), b"12a-12b12");
        assert_eq!(expand(&CommandArg::from(&b"plain"[..])), b"plain");
        // Out-of-range and unordered offsets do not occur in valid arguments, but they must not cause a panic.
        assert_eq!(expand(&arg(b"ab", &[9, 1])), b"ab1212");
        assert_eq!(arg(b"a", &[0]).expand(|_| Err(7)), Err(7));
        let service = AgentPlaceholder::Service { name: "db".into(), port: None };
        assert_eq!(CommandArg { text: b"x=".to_vec(), placeholders: vec![(2, service)] }.preview(), b"x={service.db}");
    }
}
