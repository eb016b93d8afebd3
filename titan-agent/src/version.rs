//! Identifies this build of the agent. `build.rs` computes the hashes.

/// The hash of the version and of the sources of the agent and the crates below it, in hexadecimal. Titan uploads a separate agent in
/// place of itself only if the file contains this text.
pub const SOURCE_HASH: &str = env!("AGENT_SOURCE_HASH");

/// Returns the name of this build: its version and the hash of its kernels.
pub fn build() -> String {
    format!("{}+{}", env!("CARGO_PKG_VERSION"), &kernels_hash()[..8])
}

/// Returns the hash of the kernels' sources in hexadecimal. Agents with another one are refused.
pub fn kernels_hash() -> &'static str {
    env!("KERNELS_SOURCE_HASH")
}
