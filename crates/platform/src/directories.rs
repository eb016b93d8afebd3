//! The user's base directories. They follow the XDG specification on every system, as is usual for command-line tools on macOS.

use std::path::PathBuf;

/// Returns `$XDG_CACHE_HOME`, or `~/.cache`.
pub fn cache() -> Option<PathBuf> {
    base("XDG_CACHE_HOME", ".cache")
}

/// Returns `$XDG_CONFIG_HOME`, or `~/.config`.
pub fn config() -> Option<PathBuf> {
    base("XDG_CONFIG_HOME", ".config")
}

/// Returns `$XDG_DATA_HOME`, or `~/.local/share`.
pub fn data() -> Option<PathBuf> {
    base("XDG_DATA_HOME", ".local/share")
}

/// Returns `$XDG_STATE_HOME`, or `~/.local/state`.
pub fn state() -> Option<PathBuf> {
    base("XDG_STATE_HOME", ".local/state")
}

/// Returns `$XDG_RUNTIME_DIR`, which has no default.
pub fn runtime() -> Option<PathBuf> {
    from_variable("XDG_RUNTIME_DIR")
}

fn base(variable: &str, below_home: &str) -> Option<PathBuf> {
    from_variable(variable).or_else(|| Some(dirs::home_dir()?.join(below_home)))
}

fn from_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute())
}
