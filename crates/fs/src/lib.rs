//! Creates files safely: private to the user, atomically replaced, synced, or removed after a crash.
//!
//! # Layout
//! - `path`: lexical operations on paths; `permissions`: private files, and the umask.
//! - `replace`: writes a file under a temporary name, and then renames it; `merge`: moves one tree into another.
//! - [`sync`]: syncs files that must survive a power failure.
//! - [`temp_files`]: a batch's temporary files next to the user's files.
//! - [`output`]: writes to a path that the user has chosen, which may be a pipe or a device.
//! - [`private_dir`]: directories that no other user can have tampered with; [`cache`]: the host cache, which is one.
//! - [`in_use`]: which processes use the host cache.

#![forbid(unsafe_code)]

pub mod cache;
pub mod dir_locks;
pub mod in_use;
mod merge;
pub mod output;
mod path;
mod permissions;
pub mod private_dir;
mod replace;
pub mod sync;
pub mod temp_files;

pub use merge::merge_into;
pub use path::{as_path, error_with_path, normalize, parent_dir};
pub use permissions::{UMASK, create_private_dir_all, create_private_file, write_private_file};
pub use replace::{remove_replaced_file, replace_and_sync, replace_file, replace_shared_file, replace_with};
