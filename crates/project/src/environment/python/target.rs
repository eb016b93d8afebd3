//! Describes a host's interpreter and platform in uv's terms.

use std::fmt;

use pep440_rs::VersionSpecifiers;
use titan_proto::helper::Python;
use tokio::process::Command;

/// The minor versions of glibc 2 for which uv has a `manylinux` platform name, newest first.
const MANYLINUX_GLIBC_MINORS: [u32; 12] = [40, 39, 38, 37, 36, 35, 34, 33, 32, 31, 28, 17];

/// The Python version and platform that packages are resolved for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PythonTarget {
    /// The full Python version, such as `3.12.1`.
    pub(super) version: String,
    /// uv's name for the platform, such as `x86_64-manylinux_2_28`.
    pub(super) platform: String,
    /// The macOS deployment target. Without one, uv assumes an old macOS and skips the wheels for newer versions.
    pub(super) macos_version: Option<String>,
}

impl PythonTarget {
    pub(super) async fn from_python(python: &Python) -> Self {
        let platform = platform_name(&python.machine, python.glibc_minor);
        let macos_version = if platform.ends_with("darwin") { local_macos_version().await } else { None };
        Self { version: super::format_version(python), platform, macos_version }
    }

    /// Returns the version without its patch number.
    pub(super) fn major_minor_version(&self) -> &str {
        self.version.rsplit_once('.').map_or(&self.version, |(major_minor, _)| major_minor)
    }

    /// Returns `true` if the Python version meets a requirement such as `>=3.12`.
    pub(super) fn satisfies(&self, requirement: &str) -> bool {
        let allowed_versions = requirement.parse::<VersionSpecifiers>();
        allowed_versions.is_ok_and(|allowed| self.version.parse().is_ok_and(|version| allowed.contains(&version)))
    }

    /// Returns `false` if the tag of a locally built wheel, such as `cp312-cp312-linux_x86_64`, names another Python
    /// version, operating system or architecture than this target's.
    pub(super) fn can_load_wheel(&self, tag: &str) -> bool {
        let abis = ["none".to_owned(), "abi3".to_owned(), format!("cp{}", self.major_minor_version().replace('.', ""))];
        let platform_tag = if self.platform.ends_with("darwin") {
            "macosx".to_owned()
        } else {
            format!("linux_{}", self.platform.split('-').next().unwrap_or_default())
        };
        abis.iter().any(|abi| tag.contains(&format!("-{abi}-{platform_tag}")))
    }
}

impl fmt::Display for PythonTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Python {} on {}", self.version, self.platform)
    }
}

/// Returns uv's name for a platform. `machine` is the CPU architecture, with the suffix `_darwin` on macOS.
/// `glibc_minor` is `None` on a system without glibc.
fn platform_name(machine: &str, glibc_minor: Option<u32>) -> String {
    // Sanitize `machine`, because it comes from the host and becomes part of a path.
    let machine: String = machine.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
    match glibc_minor {
        Some(minor) => format!(
            "{machine}-manylinux_2_{}",
            MANYLINUX_GLIBC_MINORS.into_iter().find(|supported_minor| *supported_minor <= minor).unwrap_or(minor)
        ),
        None if machine.ends_with("_darwin") => machine.replace("arm64", "aarch64").replace("_darwin", "-apple-darwin"),
        None => format!("{machine}-unknown-linux-musl"),
    }
}

/// Returns this machine's macOS version. Remote hosts never run macOS, so a macOS target is always local.
async fn local_macos_version() -> Option<String> {
    let output = Command::new("sw_vers").arg("-productVersion").output().await.ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().split('.').map_while(|number| number.parse::<u16>().ok());
    Some(format!("{}.{}", numbers.next()?, numbers.next().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platform_name_is_newest_one_compatible_with_host() {
        assert_eq!(platform_name("x86_64", Some(36)), "x86_64-manylinux_2_36");
        assert_eq!(platform_name("aarch64", Some(30)), "aarch64-manylinux_2_28");
        assert_eq!(platform_name("x86_64", Some(99)), "x86_64-manylinux_2_40");
        assert_eq!(platform_name("arm64_darwin", None), "aarch64-apple-darwin");
        assert_eq!(platform_name("../x86_64", None), "x86_64-unknown-linux-musl");
    }
}
