//! Identifies this build of the agent. `build.rs` computes the hashes.

/// A hexadecimal hash of the package version and of the sources of the agent and its workspace dependencies.
///
/// The `titan` command can upload a standalone agent executable to a host in place of its own executable, but only if
/// the standalone file contains this string.
pub const SOURCE_HASH: &str = env!("AGENT_SOURCE_HASH");

/// Returns the ID of this build, which consists of the version and a prefix of [`kernels_hash`].
pub fn build_id() -> String {
    format!("{}+{}", env!("CARGO_PKG_VERSION"), &kernels_hash()[..8])
}

/// Returns the hexadecimal hash of the kernels' sources. Titan rejects agents with a different hash.
pub fn kernels_hash() -> &'static str {
    env!("KERNELS_SOURCE_HASH")
}
