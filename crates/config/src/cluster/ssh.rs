//! The `[ssh]` table: connection settings that supplement the user's ssh config.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Trust;
use crate::cluster::destination::Destination;
use crate::toml_file::{SectionReader, SectionSchema};
use crate::{ValueError, as_text};

/// The keys of `[ssh]`.
pub(super) const SCHEMA: SectionSchema = SectionSchema {
    name: "[ssh]",
    keys: &[
        "control",
        "connect_timeout",
        "start_timeout",
        "server_alive_interval",
        "max_logins",
        "user",
        "port",
        "keyfile",
        "config_file",
        "control_directory",
        "compression",
        "jump_hosts",
    ],
    suggestions: &[
        ("timeout", "connect_timeout"),
        ("identity", "keyfile"),
        ("identity_file", "keyfile"),
        ("key", "keyfile"),
        ("proxy_jump", "jump_hosts"),
        ("jump", "jump_hosts"),
    ],
};

/// Keys that are allowed even in an untrusted cluster file, which is one that Titan auto-discovered in the current
/// directory ([`Trust::Found`]).
const ALWAYS_ALLOWED_KEYS: [&str; 4] = ["control", "connect_timeout", "start_timeout", "server_alive_interval"];
/// Minimum for ssh timeouts. ssh counts whole seconds, and gives zero a special meaning.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper limit for `max_logins`, far above the number of concurrent logins that sshd accepts by default.
const MAX_CONCURRENT_LOGINS: u32 = 1_000;

/// Settings for ssh: the `[ssh]` table. Fields that are `None` fall back to the user's ssh config.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SshOptions {
    /// Whether Titan or the user opens the connections.
    pub control: Control,
    /// Connection timeout. At least one second.
    pub connect_timeout: Duration,
    /// Timeout for starting a host, including login, agent upload and agent startup. At least one second.
    pub start_timeout: Duration,
    /// Interval between ssh keepalive messages (`ServerAliveInterval`). At least one second.
    pub server_alive_interval: Option<Duration>,
    /// Maximum number of concurrent logins per ssh server or jump host.
    pub max_logins: u32,
    /// Default login user name.
    pub user: Option<String>,
    /// Default port.
    pub port: Option<u16>,
    /// Path of the private key.
    #[serde(with = "as_text")]
    pub keyfile: Option<PathBuf>,
    /// Config file to use instead of the user's ssh config.
    #[serde(with = "as_text")]
    pub config_file: Option<PathBuf>,
    /// Directory for ssh control sockets.
    #[serde(with = "as_text")]
    pub control_directory: Option<PathBuf>,
    /// Whether to enable ssh compression.
    pub compression: Option<bool>,
    /// Jump hosts in connection order, each `[USER@]HOST[:PORT]`.
    pub jump_hosts: Vec<String>,
}

impl Default for SshOptions {
    fn default() -> Self {
        Self {
            control: Control::Own,
            connect_timeout: Duration::from_secs(10),
            start_timeout: Duration::from_secs(60),
            server_alive_interval: None,
            max_logins: 8,
            user: None,
            port: None,
            keyfile: None,
            config_file: None,
            control_directory: None,
            compression: None,
            jump_hosts: Vec::new(),
        }
    }
}

/// Who controls the ssh connections: Titan or the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Control {
    /// Titan opens its own connection to each host.
    Own,
    /// Titan reuses a connection that the user has opened and keeps open (`ControlMaster`).
    User,
}

/// Reads the `[ssh]` table. Missing and invalid keys fall back to their defaults.
pub(super) fn read(section: &mut SectionReader<'_, '_>, trust: Trust) -> SshOptions {
    if trust == Trust::Found {
        Trust::reject_untrusted_keys(
            section,
            SCHEMA.keys.iter().copied().filter(|key| !ALWAYS_ALLOWED_KEYS.contains(key)),
        );
    }
    let defaults = SshOptions::default();
    SshOptions {
        control: section.parse_with("control", parse_control).unwrap_or(defaults.control),
        connect_timeout: read_timeout(section, "connect_timeout").unwrap_or(defaults.connect_timeout),
        start_timeout: read_timeout(section, "start_timeout").unwrap_or(defaults.start_timeout),
        server_alive_interval: read_timeout(section, "server_alive_interval"),
        max_logins: section.integer("max_logins", 1..=MAX_CONCURRENT_LOGINS).unwrap_or(defaults.max_logins),
        user: section.parse_with("user", parse_user),
        port: section.integer("port", 1..=u32::from(u16::MAX)).map(|port| port as u16),
        keyfile: section.path("keyfile"),
        config_file: section.path("config_file"),
        control_directory: section.path("control_directory"),
        compression: section.boolean("compression"),
        jump_hosts: read_jump_hosts(section),
    }
}

fn read_timeout(section: &mut SectionReader<'_, '_>, key: &str) -> Option<Duration> {
    let timeout = section.duration(key)?;
    if timeout < MIN_TIMEOUT {
        section.reject_value(key, format!("{key} is too short"), "the minimum is \"1s\"");
        return None;
    }
    Some(timeout)
}

fn parse_control(text: &str) -> Result<Control, ValueError> {
    match text {
        "own" => Ok(Control::Own),
        "user" => Ok(Control::User),
        _ => Err(ValueError::new("unknown control mode", "expected \"own\" or \"user\"")),
    }
}

fn parse_user(user: &str) -> Result<String, ValueError> {
    // Validate the user name as part of a destination with a placeholder host.
    match Destination::parse(&format!("{user}@host")) {
        Ok(_) => Ok(user.to_owned()),
        Err(_) => Err("not a valid SSH user name".into()),
    }
}

fn read_jump_hosts(section: &mut SectionReader<'_, '_>) -> Vec<String> {
    let mut jump_hosts = Vec::new();
    for jump_host in section.strings("jump_hosts").unwrap_or_default() {
        // ssh takes the jump hosts as a comma-separated list, so a comma would split one host into two.
        match Destination::parse(jump_host.get_ref()) {
            Ok(_) if jump_host.get_ref().contains(',') => {
                section.errors().add(
                    jump_host.span(),
                    "a jump host cannot contain a comma",
                    "list each jump host as a separate string",
                );
            }
            Ok(_) => jump_hosts.push(jump_host.into_inner()),
            Err(error) => section.errors().add(jump_host.span(), error.to_string(), ""),
        }
    }
    jump_hosts
}
