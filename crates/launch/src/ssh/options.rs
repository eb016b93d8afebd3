//! Builds ssh's command-line arguments, and reads the user's ssh configuration through `ssh -G`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Stdio;

use titan_config::cluster::{Host, SshOptions, destination};
use titan_config::templates::shell::{quote_for_message, quote_path_for_message};

use super::master;
use crate::locale::{is_locale_var, unicode_env_vars};
use crate::{LaunchError, child, ssh_errors};

/// The name of the ssh executable.
pub const SSH: &str = "ssh";
/// The keepalive interval for a login at the terminal, if the user's configuration has no keepalives. ssh disconnects
/// after three unanswered keepalives.
const KEEPALIVE_INTERVAL_SECS: u32 = 15;

/// The user's effective configuration for one destination, as printed by `ssh -G`. Options that the installed ssh does
/// not support are absent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SshUserConfig {
    /// Option names and values. An option may occur more than once.
    entries: Vec<(String, String)>,
}

/// The option values that Titan needs. With other values, the remote command would not run or its streams would be
/// unusable.
///
/// Each option is set only if `ssh -G` reports a different value, because older versions of ssh reject unknown options.
/// Passing `IgnoreUnknown` instead would replace the user's own setting.
const REQUIRED_OPTIONS: [(&str, &str); 5] = [
    ("RemoteCommand", "none"),
    ("SessionType", "default"),
    ("StdinNull", "no"),
    ("ForkAfterAuthentication", "no"),
    ("VisualHostKey", "no"),
];

/// An ssh destination, extended with the operations that involve the `ssh` program.
#[derive(Debug, Clone)]
pub struct SshDestination(destination::Destination);

impl Deref for SshDestination {
    type Target = destination::Destination;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl SshDestination {
    /// Returns the destination of `host`, which must be an ssh host.
    pub fn from_host(host: &Host) -> Self {
        Self(host.reach.destination().expect("only hosts that are reached by ssh have an ssh launcher"))
    }

    /// Formats the destination as a user would pass it to `ssh`, such as `-p 2222 me@host`.
    pub(crate) fn to_cli_string(&self) -> String {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let port = self.port.map(|port| format!("-p {port} ")).unwrap_or_default();
        format!("{port}{user}{}", self.host)
    }

    /// Formats the arguments with which a suggested `ssh` or `ssh-copy-id` command reaches this destination in the same
    /// way as Titan.
    pub(crate) fn hint_arguments(&self, options: &SshOptions) -> String {
        let quote = |word: &str| quote_for_message(word.as_bytes());
        let config_file = options.config_file.as_ref().map(|file| format!("-F {} ", quote_path_for_message(file)));
        let keyfile = options.keyfile.as_ref().map(|file| format!("-i {} ", quote_path_for_message(file)));
        // `ssh-copy-id` has no `-J`.
        let jump_hosts =
            (!options.jump_hosts.is_empty()).then(|| format!("-o ProxyJump={} ", quote(&options.jump_hosts.join(","))));
        let port = self.port.or(options.port).map(|port| format!("-p {port} "));
        let user = self.user.as_ref().or(options.user.as_ref()).map(|user| format!("{}@", quote(user)));
        [config_file, keyfile, jump_hosts, port, user, Some(quote(&self.host))].into_iter().flatten().collect()
    }

    /// Returns the arguments for a non-interactive login. The destination comes last.
    pub fn non_interactive_arguments(&self, options: &SshOptions) -> Vec<OsString> {
        [vec!["-o".into(), "BatchMode=yes".into()], self.common_arguments(options)].concat()
    }

    /// Returns the arguments for a login at the terminal. The destination comes last.
    pub(super) fn interactive_arguments(&self, config: &SshUserConfig, options: &SshOptions) -> Vec<OsString> {
        let overrides = [
            config.asks_about_host_keys().then(|| "StrictHostKeyChecking=ask".to_owned()),
            // Extend the connection timeout, because it keeps running while a jump host prompts the user.
            config.has_proxy().then(|| format!("ConnectTimeout={}", options.start_timeout.as_secs() + 1)),
            // This connection is long-lived, so it needs keepalives to detect a dead peer. An interval of 0 means that
            // they are disabled.
            (config.get("serveraliveinterval") == Some("0"))
                .then(|| format!("ServerAliveInterval={KEEPALIVE_INTERVAL_SECS}")),
        ];
        let overrides = overrides.into_iter().flatten().flat_map(|option| ["-o".to_owned(), option]);
        overrides.chain(config.override_arguments()).map(OsString::from).chain(self.common_arguments(options)).collect()
    }

    /// Returns the pid of the user's ControlMaster for this destination, if one is open.
    pub(super) async fn control_master_pid(&self, config: &SshUserConfig, options: &SshOptions) -> Option<u32> {
        // Without a `ControlPath`, the user cannot have a ControlMaster.
        config.get("controlpath")?;
        let arguments =
            config.override_arguments().into_iter().map(OsString::from).chain(self.non_interactive_arguments(options));
        master::query_master_pid(arguments.collect()).await
    }

    fn common_arguments(&self, options: &SshOptions) -> Vec<OsString> {
        let mut args: Vec<OsString> = Vec::new();
        let mut push_option = |flag: &str, value: OsString| args.extend([OsString::from(flag), value]);
        let key_value = |key: &str, value: &dyn std::fmt::Display| OsString::from(format!("{key}={value}"));
        // Failures are diagnosed from ssh's messages, so they must not be suppressed.
        push_option("-o", "LogLevel=INFO".into());
        // Port forwardings in the user's configuration are not meant for Titan's logins.
        push_option("-o", "ClearAllForwardings=yes".into());
        // `ClearAllForwardings` does not cover these. X11 forwarding opens a listener on the host, and agent forwarding
        // exposes the user's keys to root on the host.
        push_option("-o", "ForwardX11=no".into());
        push_option("-o", "ForwardAgent=no".into());
        push_option("-o", "PermitLocalCommand=no".into());
        push_option("-o", key_value("ConnectTimeout", &options.connect_timeout.as_secs().max(1)));
        if let Some(interval) = options.server_alive_interval {
            push_option("-o", key_value("ServerAliveInterval", &interval.as_secs().max(1)));
        }
        if let Some(is_enabled) = options.compression {
            push_option("-o", key_value("Compression", &if is_enabled { "yes" } else { "no" }));
        }
        if let Some(port) = self.port.or(options.port) {
            push_option("-p", port.to_string().into());
        }
        if let Some(user) = self.user.as_ref().or(options.user.as_ref()) {
            push_option("-l", user.into());
        }
        if let Some(file) = &options.keyfile {
            push_option("-o", "IdentitiesOnly=yes".into());
            push_option("-i", file.into());
        }
        if let Some(file) = &options.config_file {
            push_option("-F", file.into());
        }
        if !options.jump_hosts.is_empty() {
            let jump_hosts: Vec<String> = options.jump_hosts.iter().map(ToString::to_string).collect();
            push_option("-J", jump_hosts.join(",").into());
        }
        args.extend(["--".into(), OsString::from(&self.host)]);
        args
    }

    /// Reads the user's configuration for this destination, without connecting to it.
    pub(crate) async fn user_config(&self, options: &SshOptions) -> Result<SshUserConfig, LaunchError> {
        let mut command = child::detached_command(SSH);
        // Without `-N`, ssh rejects a configuration with `ForkAfterAuthentication`, even for `-G`.
        command.args(["-G", "-N"]).args(self.common_arguments(options)).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|error| LaunchError::spawn_failed(SSH, &error))?;
        if !output.status.success() {
            return Err(ssh_errors::diagnose(
                &self.hint_arguments(options),
                &String::from_utf8_lossy(&output.stderr),
                "",
            )
            .error);
        }
        Ok(SshUserConfig::parse(&String::from_utf8_lossy(&output.stdout)))
    }
}

impl SshUserConfig {
    fn parse(text: &str) -> Self {
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Self { entries: pairs.map(|(key, value)| (key.to_lowercase(), value.to_owned())).collect() }
    }

    fn get_all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.entries.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// Returns the first value of the lowercase option `key`. The value `none` counts as unset.
    fn get<'a>(&'a self, key: &'a str) -> Option<&'a str> {
        self.get_all(key).next().filter(|value| *value != "none")
    }

    /// Returns the arguments that override parts of this configuration. They must precede
    /// [`SshDestination::non_interactive_arguments`].
    pub(crate) fn override_arguments(&self) -> Vec<String> {
        let needs_override = |(name, value): &&(&str, &str)| {
            self.get_all(&name.to_lowercase()).next().is_some_and(|user_value| !user_value.eq_ignore_ascii_case(value))
        };
        let overrides = REQUIRED_OPTIONS.iter().filter(needs_override).map(|(name, value)| format!("{name}={value}"));
        let host_key_option = format!("StrictHostKeyChecking={}", self.host_key_checking());
        overrides.chain([host_key_option]).flat_map(|option| ["-o".to_owned(), option]).collect()
    }

    /// Returns the environment variables that match the user's `SendEnv` patterns.
    ///
    /// The script that starts the agent exports these variables, because sshd accepts few of them by default. Locale
    /// variables are excluded, because [`TaskLocale`](crate::TaskLocale) handles them. Bypassing sshd's filter is safe:
    /// any user with a shell can set the same variables.
    pub(crate) fn forwarded_env(&self) -> BTreeMap<String, String> {
        self.filter_forwarded_env(unicode_env_vars())
    }

    fn filter_forwarded_env(&self, variables: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
        // Ignore patterns that consist only of wildcards, because they would also forward the local `PATH` and `HOME`.
        let patterns: Vec<&str> =
            self.get_all("sendenv").filter(|pattern| !pattern.trim_matches(['*', '?']).is_empty()).collect();
        let is_forwarded = |(name, _): &(String, String)| {
            !is_locale_var(name)
                && is_valid_variable_name(name)
                && patterns.iter().any(|pattern| glob_matches(pattern.as_bytes(), name.as_bytes()))
        };
        variables.into_iter().filter(is_forwarded).collect()
    }

    /// Returns the value for `StrictHostKeyChecking`: `yes`, unless the user's configuration relaxes it. `ask` is
    /// treated as `yes`, because a non-interactive login cannot prompt.
    fn host_key_checking(&self) -> &str {
        match self.get("stricthostkeychecking") {
            Some(user_value @ ("accept-new" | "no" | "off" | "false")) => user_value,
            _ => "yes",
        }
    }

    /// Returns `false` if the user's configuration enables `BatchMode`.
    pub(super) fn allows_prompts(&self) -> bool {
        self.get("batchmode") != Some("yes")
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.get("compression") == Some("yes")
    }

    pub(super) fn asks_about_host_keys(&self) -> bool {
        self.get("stricthostkeychecking") == Some("ask")
    }

    /// Returns the private keys that ssh tries.
    pub(super) fn identity_files(&self) -> Vec<PathBuf> {
        // `%d` is ssh's token for the home directory.
        let expand_home = |path: &str| match path.strip_prefix("~/").or(path.strip_prefix("%d/")) {
            Some(rest) => Some(std::env::home_dir()?.join(rest)),
            None => Some(path.into()),
        };
        self.get_all("identityfile").filter_map(expand_home).collect()
    }

    /// Returns `true` if the connection goes through a jump host or proxy command.
    pub(crate) fn has_proxy(&self) -> bool {
        self.get("proxyjump").or(self.get("proxycommand")).is_some()
    }

    /// Returns the jump hosts in connection order.
    pub(crate) fn jump_hosts(&self) -> Vec<SshDestination> {
        let jump_hosts = self.get("proxyjump").into_iter().flat_map(|jump_hosts| jump_hosts.split(','));
        jump_hosts.map_while(|jump_host| destination::Destination::parse(jump_host).ok()).map(SshDestination).collect()
    }

    /// Identifies the sshd whose login limit applies: that of the first jump host, the proxy command or the host
    /// itself.
    pub(crate) fn login_limit_key(&self) -> String {
        if let Some(jump_hosts) = self.get("proxyjump") {
            return format!("jump {}", jump_hosts.split(',').next().unwrap_or(jump_hosts));
        }
        if let Some(proxy) = self.get("proxycommand") {
            return format!("proxy {proxy}");
        }
        let value_of = |key| self.get(key).unwrap_or_default();
        format!("{}:{}", value_of("hostname"), value_of("port"))
    }
}

/// Returns `true` if `name` is a valid shell variable name.
fn is_valid_variable_name(name: &str) -> bool {
    !name.starts_with(|c: char| c.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Returns `true` if `name` matches an ssh pattern, in which `*` matches any number of characters and `?` matches one.
fn glob_matches(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern.split_first(), name.split_first()) {
        (None, None) => true,
        (Some((b'*', pattern_rest)), None) => glob_matches(pattern_rest, name),
        (Some((b'*', pattern_rest)), Some((_, name_rest))) => {
            glob_matches(pattern_rest, name) || glob_matches(pattern, name_rest)
        }
        (Some((pattern_byte, pattern_rest)), Some((name_byte, name_rest))) => {
            (*pattern_byte == b'?' || pattern_byte == name_byte) && glob_matches(pattern_rest, name_rest)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_behind_one_jump_host_share_login_limit() {
        let key_behind_jump_host = |name: &str| {
            SshUserConfig::parse(&format!("hostname {name}\nport 22\nproxyjump me@hop,b\n")).login_limit_key()
        };
        assert_eq!(key_behind_jump_host("a"), "jump me@hop");
        assert_eq!(key_behind_jump_host("a"), key_behind_jump_host("b"));
        assert_eq!(SshUserConfig::parse("hostname a\nport 22\nproxyjump none\n").login_limit_key(), "a:22");
    }

    #[test]
    fn overrides_conflicting_options_only_if_ssh_supports_them() {
        let arguments_for = |text: &str| SshUserConfig::parse(text).override_arguments().join(" ");
        let default_args = "-o StrictHostKeyChecking=yes";
        assert_eq!(
            arguments_for("sessiontype default\nstdinnull no\nforkafterauthentication no\nvisualhostkey no\n"),
            default_args
        );
        let conflicting_config =
            "sessiontype none\nstdinnull yes\nforkafterauthentication yes\nremotecommand tmux attach\n";
        let override_args =
            "-o RemoteCommand=none -o SessionType=default -o StdinNull=no -o ForkAfterAuthentication=no";
        assert_eq!(arguments_for(conflicting_config), format!("{override_args} {default_args}"));
        assert_eq!(arguments_for("hostname a\n"), default_args, "an older ssh must not receive unsupported options");
    }

    #[test]
    fn forwards_send_env_matches_except_locale_and_catch_all() {
        let forwarded_names = |patterns: &str| {
            let env = ["PATH", "LC_TIME", "GIT_AUTHOR", "GIT_", "EDITOR", "BASH_FUNC_x%%"]
                .map(|name| (name.to_owned(), "1".to_owned()));
            SshUserConfig::parse(patterns).filter_forwarded_env(env).into_keys().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(forwarded_names("sendenv LANG\nsendenv LC_*\n"), "");
        assert_eq!(forwarded_names("sendenv GIT_*\nsendenv ED?TOR\n"), "EDITOR GIT_ GIT_AUTHOR");
        assert_eq!(forwarded_names("sendenv *\nsendenv BASH_*\n"), "");
    }

    #[test]
    fn hint_arguments_include_ssh_settings_of_cluster_file() {
        let destination = SshDestination(destination::Destination::parse("gamma").unwrap());
        assert_eq!(destination.hint_arguments(&SshOptions::default()), "gamma");
        let mut options = SshOptions::default();
        options.user = Some("ann".to_owned());
        options.port = Some(2222);
        options.keyfile = Some("my key".into());
        options.config_file = Some("config".into());
        options.jump_hosts = vec!["a".to_owned(), "b".to_owned()];

        assert_eq!(destination.hint_arguments(&options), "-F config -i 'my key' -o ProxyJump=a,b -p 2222 ann@gamma");
    }

    #[test]
    fn parses_jump_hosts_from_proxy_jump() {
        let jump_hosts = SshUserConfig::parse("proxyjump me@gamma:2222,b\n").jump_hosts();
        assert_eq!(jump_hosts.iter().map(SshDestination::to_cli_string).collect::<Vec<_>>(), ["-p 2222 me@gamma", "b"]);
        assert!(SshUserConfig::parse("proxyjump none\n").jump_hosts().is_empty());
    }

    #[test]
    fn arguments_disable_all_forwarding() {
        let destination = SshDestination(destination::Destination::parse("a").unwrap());
        let args = destination.non_interactive_arguments(&SshOptions::default());
        for option in ["ClearAllForwardings=yes", "ForwardX11=no", "ForwardAgent=no", "PermitLocalCommand=no"] {
            assert!(args.windows(2).any(|pair| pair[0] == "-o" && pair[1] == option), "{option}");
        }
    }

    #[test]
    fn host_key_checking_is_strict_unless_user_relaxes_it() {
        let config_with = |value: &str| SshUserConfig::parse(&format!("stricthostkeychecking {value}\n"));
        assert_eq!(config_with("ask").host_key_checking(), "yes");
        assert_eq!(config_with("true").host_key_checking(), "yes");
        assert_eq!(config_with("accept-new").host_key_checking(), "accept-new");
        assert_eq!(config_with("false").host_key_checking(), "false");
    }
}
