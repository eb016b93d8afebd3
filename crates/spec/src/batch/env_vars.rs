//! The environment variables that a job sets.

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::Template;

/// An environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvVar {
    #[serde(with = "as_text")]
    pub name: Vec<u8>,
    pub value: Template,
}

/// An environment variable from `--env`, whose placeholders are not parsed yet.
#[derive(Debug, Clone)]
pub struct EnvArgument {
    pub name: Vec<u8>,
    pub value: Vec<u8>,
    /// Whether the value is literal text, such as one that is copied from the user's environment.
    pub is_literal: bool,
}

impl EnvArgument {
    pub fn parse<E>(&self, parse: impl FnOnce(&[u8]) -> Result<Template, E>) -> Result<EnvVar, E> {
        let value = if self.is_literal { self.value[..].into() } else { parse(&self.value)? };
        Ok(EnvVar { name: self.name.clone(), value })
    }
}
