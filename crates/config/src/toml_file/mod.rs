//! Reads user-written TOML files, extracts typed values, and reports errors with their source locations.
//!
//! This module is generic: callers define the keys and their meaning. All errors in a file are collected and then
//! reported together, in source order.

pub mod anchor;
mod confusables;
mod error;
mod excerpt;
mod read;
mod scalar;
mod section;
mod syntax;

pub use error::{ConfigError, ErrorCollector, SpannedError};
pub use read::{read_text, read_text_with_limit};
pub use scalar::{canonical_scalar_text, integer_value, normalize_integer, scalar_text};
pub use section::{SectionReader, SectionSchema, array_hint, check_no_nul, is_resource_name, toml_quote};
pub use syntax::{parse_document, parse_document_with_limit};
