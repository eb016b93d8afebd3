//! End-to-end tests that run the titan executable on the local machine, without a network.
//!
//! Many modules, here and in each directory's `mod.rs`, are compiled only for Linux: they use /proc, namespaces or
//! Linux-specific tools, or simulate remote hosts with local shells.

mod batch_files;
mod execution;
#[cfg(target_os = "linux")]
mod hosts;
mod kernels;
mod lifecycle;
mod mapping;
mod projects;
mod reporting;
#[cfg(target_os = "linux")]
mod safety;
mod usage;

/// Makes it visible in the test results that the Linux-only modules were skipped.
#[test]
#[cfg(not(target_os = "linux"))]
fn host_and_process_tests_require_linux() {
    let _ = titan_prerequisites::require(false, "Linux");
}
