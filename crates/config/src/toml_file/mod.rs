//! Reads TOML files that users write: reads a file within bounds, takes values out of it, and reports each mistake at
//! its place.
//!
//! Knows nothing of the meaning of any key. All problems of a file are gathered and reported together, in the file's
//! order.

pub mod anchor;
mod error;
mod excerpt;
mod read;
mod scalar;
mod section;
mod slips;
mod syntax;

pub use error::{ConfigError, Problem, Problems};
pub use read::{read_long_text, read_text};
pub use scalar::{plain_number, rewritten, whole, written};
pub use section::{Rules, Section, array_remedy, is_resource_name, no_nul, quoted};
pub use syntax::{parse_document, parse_long_document};
