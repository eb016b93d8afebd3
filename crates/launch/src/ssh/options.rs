//! Options for ssh, for both ways of using it, and the user's own configuration (`ssh -G`).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::Stdio;

use titan_config::cluster::{Host, Reach, SshOptions, destination};

use super::master;
use crate::locale::{is_locale, own_variables};
use crate::{LaunchError, child, complaints};

/// Name of the program.
pub const SSH: &str = "ssh";
/// Default keepalive interval of a connection that the user has authenticated. ssh gives up after three.
const KEEPALIVE_SECONDS: u32 = 15;

/// The user's own configuration for one destination, as `ssh -G` prints it. Options that this ssh doesn't know are missing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserConfig {
    /// Names and values of options. Some options stand there more than once.
    values: Vec<(String, String)>,
}

/// Options that the user's configuration may set for other logins, and with which a command wouldn't run, or not be
/// heard. ssh refuses an option that it doesn't know, and `IgnoreUnknown` would take the place of the user's own. So
/// each is set only where ssh has told another value.
const OVERRIDDEN: [(&str, &str); 5] = [
    ("RemoteCommand", "none"),
    ("SessionType", "default"),
    ("StdinNull", "no"),
    ("ForkAfterAuthentication", "no"),
    ("VisualHostKey", "no"),
];

/// A destination, with the operations that need the `ssh` program.
#[derive(Debug, Clone)]
pub struct Destination(destination::Destination);

impl Deref for Destination {
    type Target = destination::Destination;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Destination {
    /// Returns the destination for a host that is reached by ssh.
    pub fn of(host: &Host) -> Self {
        let Reach::Ssh { destination, user, port } = &host.reach else {
            unreachable!("only hosts that are reached by ssh have an ssh launcher")
        };
        Self(destination::Destination { host: destination.clone(), user: user.clone(), port: *port })
    }

    /// Returns what a person would type after `ssh`.
    pub(crate) fn typed(&self) -> String {
        let user = self.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let port = self.port.map(|port| format!("-p {port} ")).unwrap_or_default();
        format!("{port}{user}{}", self.host)
    }

    /// Returns the arguments for a login that asks nothing, the destination last.
    pub fn arguments(&self, options: &SshOptions) -> Vec<OsString> {
        [vec!["-o".into(), "BatchMode=yes".into()], self.common_arguments(options)].concat()
    }

    /// Returns the arguments for a login at the terminal, the destination last.
    pub(super) fn interactive_arguments(&self, config: &UserConfig, options: &SshOptions) -> Vec<OsString> {
        let first = [
            config.asks_about_host_keys().then(|| "StrictHostKeyChecking=ask".to_owned()),
            // The connection timeout keeps running while a jump host prompts.
            config.has_proxy().then(|| format!("ConnectTimeout={}", options.start_timeout.as_secs() + 1)),
            // This connection is reused, so it has to notice by itself that it is dead.
            (config.get("serveraliveinterval") == Some("0"))
                .then(|| format!("ServerAliveInterval={KEEPALIVE_SECONDS}")),
        ];
        let first = first.into_iter().flatten().flat_map(|option| ["-o".to_owned(), option]);
        first.chain(config.arguments()).map(OsString::from).chain(self.common_arguments(options)).collect()
    }

    /// Returns the pid of the user's ControlMaster for this destination, if one is open.
    pub(super) async fn open_master(&self, config: &UserConfig, options: &SshOptions) -> Option<u32> {
        config.get("controlpath")?;
        let arguments = config.arguments().into_iter().map(OsString::from).chain(self.arguments(options));
        master::pid_of(arguments.collect()).await
    }

    fn common_arguments(&self, options: &SshOptions) -> Vec<OsString> {
        let mut words: Vec<OsString> = Vec::new();
        let mut option = |flag: &str, value: OsString| words.extend([OsString::from(flag), value]);
        let set = |key: &str, value: &dyn std::fmt::Display| OsString::from(format!("{key}={value}"));
        // Reasons of failures are read from ssh's messages.
        option("-o", "LogLevel=INFO".into());
        // Forwardings in the user's configuration aren't meant for this login.
        option("-o", "ClearAllForwardings=yes".into());
        // `ClearAllForwardings` doesn't clear these. A forwarded X11 is a listener on the host, and a forwarded agent
        // can be used by everybody who is root there.
        option("-o", "ForwardX11=no".into());
        option("-o", "ForwardAgent=no".into());
        option("-o", "PermitLocalCommand=no".into());
        option("-o", set("ConnectTimeout", &options.connect_timeout.as_secs().max(1)));
        if let Some(interval) = options.server_alive_interval {
            option("-o", set("ServerAliveInterval", &interval.as_secs().max(1)));
        }
        if let Some(on) = options.compression {
            option("-o", set("Compression", &if on { "yes" } else { "no" }));
        }
        if let Some(port) = self.port.or(options.port) {
            option("-p", port.to_string().into());
        }
        if let Some(user) = self.user.as_ref().or(options.user.as_ref()) {
            option("-l", user.into());
        }
        if let Some(file) = &options.keyfile {
            option("-o", "IdentitiesOnly=yes".into());
            option("-i", file.into());
        }
        if let Some(file) = &options.config_file {
            option("-F", file.into());
        }
        if !options.jump_hosts.is_empty() {
            let hops: Vec<String> = options.jump_hosts.iter().map(ToString::to_string).collect();
            option("-J", hops.join(",").into());
        }
        words.extend(["--".into(), OsString::from(&self.host)]);
        words
    }

    /// Asks ssh for its configuration, without contacting anybody.
    pub(crate) async fn user_config(&self, options: &SshOptions) -> Result<UserConfig, LaunchError> {
        let mut command = child::detached(SSH);
        // Without -N, ssh refuses a configuration that sends it to the background, even if it is only asked for it.
        command.args(["-G", "-N"]).args(self.common_arguments(options)).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|error| LaunchError::no_program(SSH, &error))?;
        if !output.status.success() {
            return Err(complaints::explain(&self.typed(), &String::from_utf8_lossy(&output.stderr), ""));
        }
        Ok(UserConfig::parse(&String::from_utf8_lossy(&output.stdout)))
    }
}

impl UserConfig {
    fn parse(text: &str) -> Self {
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Self { values: pairs.map(|(key, value)| (key.to_lowercase(), value.to_owned())).collect() }
    }

    fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.values.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    fn get<'a>(&'a self, key: &'a str) -> Option<&'a str> {
        self.all(key).next().filter(|value| *value != "none")
    }

    /// Returns the options that follow from the configuration, to be put before those of [`Destination::arguments`].
    pub(crate) fn arguments(&self) -> Vec<String> {
        let is_other = |(name, value): &&(&str, &str)| {
            self.all(&name.to_lowercase()).next().is_some_and(|theirs| !theirs.eq_ignore_ascii_case(value))
        };
        let overridden = OVERRIDDEN.iter().filter(is_other).map(|(name, value)| format!("{name}={value}"));
        let checking = format!("StrictHostKeyChecking={}", self.host_key_checking());
        overridden.chain([checking]).flat_map(|option| ["-o".to_owned(), option]).collect()
    }

    /// Returns the variables of this process that ssh is to send (`SendEnv`). An sshd takes few of them unless it is
    /// told to, but whoever has a shell there may set them. Variables of the locale are left to
    /// [`Locale`](crate::Locale).
    pub(crate) fn sent(&self) -> BTreeMap<String, String> {
        self.sent_of(own_variables())
    }

    fn sent_of(&self, variables: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
        // A pattern of only `*` and `?` is left out, since it would send everything, this machine's PATH and HOME too.
        let patterns: Vec<&str> =
            self.all("sendenv").filter(|pattern| !pattern.trim_matches(['*', '?']).is_empty()).collect();
        let is_sent = |(name, _): &(String, String)| {
            !is_locale(name)
                && is_variable(name)
                && patterns.iter().any(|pattern| matches(pattern.as_bytes(), name.as_bytes()))
        };
        variables.into_iter().filter(is_sent).collect()
    }

    /// Returns how host keys are checked: strictly, unless the user's own configuration says otherwise. `ask` counts as
    /// strict, since this login cannot prompt.
    fn host_key_checking(&self) -> &str {
        match self.get("stricthostkeychecking") {
            Some(theirs @ ("accept-new" | "no" | "off" | "false")) => theirs,
            _ => "yes",
        }
    }

    /// Returns false if the user's configuration sets `BatchMode`.
    pub(super) fn allows_prompts(&self) -> bool {
        self.get("batchmode") != Some("yes")
    }

    pub(super) fn asks_about_host_keys(&self) -> bool {
        self.get("stricthostkeychecking") == Some("ask")
    }

    /// Returns the private keys that ssh tries.
    pub(super) fn identity_files(&self) -> Vec<PathBuf> {
        let expand = |path: &str| match path.strip_prefix("~/").or(path.strip_prefix("%d/")) {
            Some(rest) => Some(std::env::home_dir()?.join(rest)),
            None => Some(path.into()),
        };
        self.all("identityfile").filter_map(expand).collect()
    }

    /// True if the way leads through another host or program.
    pub(crate) fn has_proxy(&self) -> bool {
        self.get("proxyjump").or(self.get("proxycommand")).is_some()
    }

    /// Returns the hosts that the way leads through, in order.
    pub(crate) fn hops(&self) -> Vec<Destination> {
        let hops = self.get("proxyjump").into_iter().flat_map(|hops| hops.split(','));
        hops.map_while(|hop| destination::Destination::parse(hop).ok()).map(Destination).collect()
    }

    /// Names the sshd whose logins are counted: that of the first jump host, or of the host itself.
    pub(crate) fn gate(&self) -> String {
        if let Some(hops) = self.get("proxyjump") {
            return format!("jump {}", hops.split(',').next().unwrap_or(hops));
        }
        if let Some(proxy) = self.get("proxycommand") {
            return format!("proxy {proxy}");
        }
        let part = |key| self.get(key).unwrap_or_default();
        format!("{}:{}", part("hostname"), part("port"))
    }
}

/// True if a shell can set a variable of that name.
fn is_variable(name: &str) -> bool {
    !name.starts_with(|c: char| c.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// True if a name matches a pattern of ssh: `*` stands for any characters, `?` for one.
fn matches(pattern: &[u8], name: &[u8]) -> bool {
    match (pattern.split_first(), name.split_first()) {
        (None, None) => true,
        (Some((b'*', rest)), None) => matches(rest, name),
        (Some((b'*', rest)), Some((_, after))) => matches(rest, name) || matches(pattern, after),
        (Some((one, rest)), Some((first, after))) => (*one == b'?' || one == first) && matches(rest, after),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_behind_one_jump_host_share_a_gate() {
        let behind = |name: &str| UserConfig::parse(&format!("hostname {name}\nport 22\nproxyjump me@hop,b\n")).gate();
        assert_eq!(behind("a"), "jump me@hop");
        assert_eq!(behind("a"), behind("b"));
        assert_eq!(UserConfig::parse("hostname a\nport 22\nproxyjump none\n").gate(), "a:22");
    }

    #[test]
    fn what_would_break_a_login_is_overridden_where_ssh_knows_it() {
        let with = |text: &str| UserConfig::parse(text).arguments().join(" ");
        let usual = "-o StrictHostKeyChecking=yes";
        assert_eq!(with("sessiontype default\nstdinnull no\nforkafterauthentication no\nvisualhostkey no\n"), usual);
        let breaking = "sessiontype none\nstdinnull yes\nforkafterauthentication yes\nremotecommand tmux attach\n";
        let overridden = "-o RemoteCommand=none -o SessionType=default -o StdinNull=no -o ForkAfterAuthentication=no";
        assert_eq!(with(breaking), format!("{overridden} {usual}"));
        assert_eq!(with("hostname a\n"), usual, "an older ssh is told nothing that it doesn't know");
    }

    #[test]
    fn variables_that_ssh_would_send_are_known_but_never_all_of_them() {
        let sent = |patterns: &str| {
            let own = ["PATH", "LC_TIME", "GIT_AUTHOR", "GIT_", "EDITOR", "BASH_FUNC_x%%"]
                .map(|name| (name.to_owned(), "1".to_owned()));
            UserConfig::parse(patterns).sent_of(own).into_keys().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(sent("sendenv LANG\nsendenv LC_*\n"), "");
        assert_eq!(sent("sendenv GIT_*\nsendenv ED?TOR\n"), "EDITOR GIT_ GIT_AUTHOR");
        assert_eq!(sent("sendenv *\nsendenv BASH_*\n"), "");
    }

    #[test]
    fn the_hosts_on_the_way_are_known_as_they_are_typed() {
        let hops = UserConfig::parse("proxyjump me@gamma:2222,b\n").hops();
        assert_eq!(hops.iter().map(Destination::typed).collect::<Vec<_>>(), ["-p 2222 me@gamma", "b"]);
        assert!(UserConfig::parse("proxyjump none\n").hops().is_empty());
    }

    #[test]
    fn nothing_is_forwarded_whatever_the_configuration_says() {
        let destination = Destination(destination::Destination { host: "a".to_owned(), user: None, port: None });
        let words = destination.arguments(&SshOptions::default());
        for option in ["ClearAllForwardings=yes", "ForwardX11=no", "ForwardAgent=no", "PermitLocalCommand=no"] {
            assert!(words.windows(2).any(|pair| pair[0] == "-o" && pair[1] == option), "{option}");
        }
    }

    #[test]
    fn host_keys_are_strict_unless_the_user_says_otherwise() {
        let with = |value: &str| UserConfig::parse(&format!("stricthostkeychecking {value}\n"));
        assert_eq!(with("ask").host_key_checking(), "yes");
        assert_eq!(with("true").host_key_checking(), "yes");
        assert_eq!(with("accept-new").host_key_checking(), "accept-new");
        assert_eq!(with("false").host_key_checking(), "false");
    }
}
