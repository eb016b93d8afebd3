//! The platform layer, which wraps every call that differs between operating systems.
//!
//! There are two implementations of the same interface. `linux` uses `/proc`, cgroups, pidfds and subreapers. `posix`
//! needs none of these and gives weaker guarantees. It is used on macOS, and on Linux with the `portable` feature.
//!
//! # Layout
//! - Per implementation: [`cgroup`], [`cores`], [`executable`], [`fs`], [`tree`], [`watch`], and parts of [`machine`],
//!   [`spawn`] and [`network`].
//! - Shared: [`child_exit`], [`descriptors`], [`directories`], [`errors`], [`fd_limit`], [`process_ids`],
//!   [`programs`], [`signals`], [`sync`], [`timestamps`].

#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux/mod.rs")]
#[cfg_attr(any(not(target_os = "linux"), feature = "portable"), path = "posix/mod.rs")]
mod os;

pub mod child_exit;
pub mod descriptors;
pub mod directories;
pub mod errors;
pub mod fd_limit;
pub mod machine;
pub mod network;
pub mod power;
pub mod process_ids;
pub mod programs;
pub mod signals;
pub mod spawn;
pub mod sync;
#[cfg(test)]
mod tests;
pub mod timestamps;

pub use os::{cgroup, cores, executable, fs, tree, watch};

/// File names of a library bundle: a directory next to a program that contains its dynamic loader and shared libraries.
pub mod bundle {
    /// The extension that is added to the program's path to form the bundle's path.
    pub const EXTENSION: &str = "lib";
    /// The file name of the dynamic loader inside the bundle.
    pub const LOADER: &str = "ld.so";
}

/// The program that opens a URL in the user's browser.
pub const URL_OPENER: &str = if cfg!(target_vendor = "apple") { "open" } else { "xdg-open" };

/// The package manager's install command, for use in error hints.
pub const INSTALL_COMMAND: &str = if cfg!(target_vendor = "apple") { "brew install" } else { "sudo apt install" };

/// Returns true if a graphical desktop is available, so that a browser can be opened.
pub fn has_desktop() -> bool {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    cfg!(target_vendor = "apple") || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(is_set)
}

/// The kind of storage that backs a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageMedium {
    /// tmpfs or ramfs.
    Memory,
    /// A disk that is attached to this machine.
    LocalDisk,
    /// A network file system, or one that is not recognized.
    Other,
}

/// The number of additional processes that can be started before a limit is reached.
///
/// A field is `None` if the limit is unknown or too high to matter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpareProcesses {
    /// Headroom under the per-user limit (`ulimit -u`).
    pub under_user_limit: Option<u64>,
    /// Headroom under the `pids.max` limits of this process's cgroups.
    pub under_cgroup_limit: Option<u64>,
}

/// A file or directory that a process has open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenFile {
    /// The absolute path, without symlinks.
    pub path: std::path::PathBuf,
    /// What the process may do with it.
    pub access: FileAccess,
}

/// The access mode of an open file. If several descriptors refer to one file, the greatest of their modes applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names are self-explanatory")]
pub enum FileAccess {
    #[default]
    Read,
    Write,
    ReadWrite,
}

/// What has happened in watched directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DirectoryActivity {
    /// Nothing, or directories were read.
    None,
    /// A file was opened, but nothing has changed.
    Opened,
    /// Anything else.
    Changed,
}

/// The resources that running processes have used so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessUsage {
    /// The user and system CPU time, including that of the children that were waited for.
    pub cpu_time: std::time::Duration,
    /// The peak resident memory of the largest process.
    pub max_rss_bytes: u64,
}

/// The level at which memory ran out when the OOM killer killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OomScope {
    /// The task exceeded its own memory limit.
    Task,
    /// The machine, or a cgroup that contains the whole Titan agent, ran out of memory.
    Machine,
}
