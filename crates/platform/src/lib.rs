//! The platform layer: every call that differs between operating systems.
//!
//! There are two implementations with the same interface. `linux` uses `/proc`, cgroups, pidfds and subreapers. `posix` needs
//! none of them and guarantees less; it is used on macOS, and on Linux with the feature `portable`.
//!
//! # Layout
//! - Per implementation: [`cgroup`], [`cores`], [`executable`], [`fs`], [`tree`], and parts of [`machine`], [`spawn`] and [`network`].
//! - Shared: [`descriptors`], [`directories`], [`exits`], [`signals`], [`sync`], [`timestamps`].

#[cfg_attr(all(target_os = "linux", not(feature = "portable")), path = "linux/mod.rs")]
#[cfg_attr(any(not(target_os = "linux"), feature = "portable"), path = "posix/mod.rs")]
mod os;

pub mod descriptors;
pub mod directories;
pub mod exits;
pub mod machine;
pub mod network;
pub mod signals;
pub mod spawn;
pub mod sync;
#[cfg(test)]
mod tests;
pub mod timestamps;

pub use os::{cgroup, cores, executable, fs, tree};

/// Names in the directory with a program's loader and shared libraries. Its path is the program's, with an extension.
pub mod bundle {
    /// The extension of the directory.
    pub const EXTENSION: &str = "lib";
    /// The name of the loader in it.
    pub const LOADER: &str = "ld.so";
}

/// The program that opens a URL in the user's browser.
pub const URL_OPENER: &str = if cfg!(target_vendor = "apple") { "open" } else { "xdg-open" };

/// The command that installs a package, for hints.
pub const INSTALL_COMMAND: &str = if cfg!(target_vendor = "apple") { "brew install" } else { "sudo apt install" };

/// Returns true if there is a desktop on which a browser can be shown.
pub fn has_desktop() -> bool {
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    cfg!(target_vendor = "apple") || ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(is_set)
}

/// Where a file system keeps its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// tmpfs or ramfs.
    Memory,
    /// A disk of this machine.
    LocalDisk,
    /// A network file system, or one that is not recognized.
    Other,
}

/// How many more processes may be started. `None` means that no limit is known to be near.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpareProcesses {
    /// Under the user's limit (`ulimit -u`).
    pub of_user: Option<u64>,
    /// Under the limits of this process's cgroups.
    pub of_cgroup: Option<u64>,
}

/// Whose memory had run out when the kernel killed a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exhausted {
    /// The task's: it used more than its limit.
    Task,
    /// The machine's, or that of a cgroup above the agent.
    Machine,
}
