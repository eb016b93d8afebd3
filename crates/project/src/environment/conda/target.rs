//! Describes a host in conda's terms.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use titan_config::text::printable;
use titan_proto::helper::HostPlatform;

/// The oldest glibc on which micromamba runs.
const MIN_GLIBC_MINOR: u32 = 17;

/// The system that packages are chosen for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CondaTarget {
    /// conda's name for the operating system and architecture, such as `linux-64`.
    pub(super) platform: String,
    /// `None` on macOS, which can only be this machine.
    pub(super) linux: Option<LinuxSystem>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LinuxSystem {
    pub(super) glibc_minor: u32,
    kernel_version: [u32; 2],
    architecture: String,
}

impl CondaTarget {
    /// Returns the target of a host, or the reason why the host cannot run conda packages.
    pub(super) fn of(host: &HostPlatform) -> Result<Self, String> {
        let HostPlatform { system, machine, kernel_version, glibc_minor } = host;
        let platform = match (system.as_str(), machine.as_str()) {
            ("Linux", "x86_64") => "linux-64",
            ("Linux", "aarch64") => "linux-aarch64",
            ("Linux", "ppc64le") => "linux-ppc64le",
            ("Darwin", "x86_64") => "osx-64",
            ("Darwin", "arm64") => "osx-arm64",
            _ => return Err(printable(&format!("conda has no packages for {system} on {machine}"))),
        };
        let linux = match *glibc_minor {
            _ if system != "Linux" => None,
            Some(glibc_minor @ MIN_GLIBC_MINOR..) => {
                Some(LinuxSystem { glibc_minor, kernel_version: *kernel_version, architecture: machine.clone() })
            }
            Some(minor) => {
                return Err(format!("conda packages need glibc 2.{MIN_GLIBC_MINOR}, but the host has 2.{minor}"));
            }
            None => {
                return Err("conda packages need glibc, but the host has another C library, such as musl".to_owned());
            }
        };
        Ok(Self { platform: platform.to_owned(), linux })
    }

    /// Returns the target and the name of the host with the oldest glibc on each platform.
    pub(super) fn oldest_of_each_platform<'h>(hosts: &[(&'h str, &HostPlatform)]) -> Vec<(&'h str, Self)> {
        let mut oldest: BTreeMap<String, (&str, Self)> = BTreeMap::new();
        for (name, target) in hosts.iter().filter_map(|(name, host)| Some((*name, Self::of(host).ok()?))) {
            if oldest.get(&target.platform).is_none_or(|(_, other)| target.linux < other.linux) {
                oldest.insert(target.platform.clone(), (name, target));
            }
        }
        oldest.into_values().collect()
    }

    /// Returns the variables that keep micromamba from solving for this machine's system instead.
    pub(super) fn overrides(&self) -> Vec<(&'static str, String)> {
        let Some(LinuxSystem { glibc_minor, kernel_version: [major, minor], architecture }) = &self.linux else {
            return Vec::new();
        };
        vec![
            ("CONDA_OVERRIDE_GLIBC", format!("2.{glibc_minor}")),
            ("CONDA_OVERRIDE_LINUX", format!("{major}.{minor}")),
            // Some packages have builds for the instructions of newer CPUs.
            ("CONDA_OVERRIDE_ARCHSPEC", architecture.clone()),
        ]
    }
}

impl fmt::Display for CondaTarget {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.linux {
            Some(linux) => write!(formatter, "{} with glibc 2.{}", self.platform, linux.glibc_minor),
            None => formatter.write_str(&self.platform),
        }
    }
}
