//! The user's base directories.
//!
//! These follow the XDG specification on every system, including macOS, where command-line tools usually do the same.

use std::path::PathBuf;

/// Returns `$XDG_CACHE_HOME`, or `~/.cache`.
pub fn cache() -> Option<PathBuf> {
    from_env_or_home("XDG_CACHE_HOME", ".cache")
}

/// Returns `$XDG_CONFIG_HOME`, or `~/.config`.
pub fn config() -> Option<PathBuf> {
    from_env_or_home("XDG_CONFIG_HOME", ".config")
}

/// Returns `$XDG_DATA_HOME`, or `~/.local/share`.
pub fn data() -> Option<PathBuf> {
    from_env_or_home("XDG_DATA_HOME", ".local/share")
}

/// Returns `$XDG_STATE_HOME`, or `~/.local/state`.
pub fn state() -> Option<PathBuf> {
    from_env_or_home("XDG_STATE_HOME", ".local/state")
}

/// Returns `$XDG_RUNTIME_DIR`, which has no default.
pub fn runtime() -> Option<PathBuf> {
    from_env("XDG_RUNTIME_DIR")
}

fn from_env_or_home(variable: &str, default_subdir: &str) -> Option<PathBuf> {
    from_env(variable).or_else(|| Some(dirs::home_dir()?.join(default_subdir)))
}

/// Reads a path from an environment variable. A relative path is ignored, as the XDG specification requires.
fn from_env(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}
