//! Reads the systemd-logind configuration to predict whether a user's processes are killed after the last logout.
//!
//! See logind.conf(5) and loginctl(1).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The directories that may contain logind's configuration, relative to the root and in order of precedence.
const CONFIG_DIRS: [&str; 5] =
    ["etc/systemd", "run/systemd", "usr/local/lib/systemd", "usr/lib/systemd", "lib/systemd"];
const LOGIN_SECTION: &str = "[Login]";

/// The logind settings that affect processes at logout. The defaults match those that distributions ship.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogindConfig {
    kill_user_processes: bool,
    /// If non-empty, only these users' processes are killed, regardless of `kill_user_processes`.
    kill_only_users: Vec<String>,
    /// These users' processes are never killed.
    kill_exclude_users: Vec<String>,
    /// How long the user's systemd instance keeps running after the last logout. `None` means forever.
    user_stop_delay: Option<Duration>,
}

impl Default for LogindConfig {
    fn default() -> Self {
        Self {
            kill_user_processes: false,
            kill_only_users: Vec::new(),
            kill_exclude_users: vec!["root".to_owned()],
            user_stop_delay: Some(Duration::from_secs(10)),
        }
    }
}

impl LogindConfig {
    /// Loads the configuration from the file system that is rooted at `root`.
    pub(super) fn load(root: &Path) -> Self {
        let file_contents: Vec<String> =
            config_files(root).iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
        Self::parse(file_contents.iter().map(String::as_str))
    }

    /// Parses the contents of configuration files. Later files override earlier ones.
    pub(super) fn parse<'a>(file_contents: impl IntoIterator<Item = &'a str>) -> Self {
        let mut config = Self::default();
        // `KillExcludeUsers` assignments accumulate, but the first one replaces the default.
        let mut kill_exclude_users = None;
        for text in file_contents {
            for (name, value) in parse_assignments(text) {
                match name.as_str() {
                    "KillUserProcesses" => {
                        config.kill_user_processes = parse_bool(&value).unwrap_or(config.kill_user_processes);
                    }
                    "KillOnlyUsers" => extend_user_list(&mut config.kill_only_users, &value),
                    "KillExcludeUsers" => extend_user_list(kill_exclude_users.get_or_insert_default(), &value),
                    "UserStopDelaySec" => {
                        config.user_stop_delay = parse_timespan(&value).unwrap_or(config.user_stop_delay);
                    }
                    _ => {}
                }
            }
        }
        config.kill_exclude_users = kill_exclude_users.unwrap_or(config.kill_exclude_users);
        config
    }

    /// Returns true if logind kills the processes of `user` when the user's login session ends.
    pub(super) fn kills_processes_of(&self, user: &str) -> bool {
        let contains_user = |users: &[String]| users.iter().any(|name| name == user);
        if contains_user(&self.kill_exclude_users) {
            return false;
        }
        if self.kill_only_users.is_empty() { self.kill_user_processes } else { contains_user(&self.kill_only_users) }
    }

    /// Returns how long after the user's last logout an agent is killed, or `None` if it survives.
    ///
    /// `is_lingering` is the result of [`is_lingering`]. `has_scope` is true if the agent runs in a scope unit of the
    /// user's systemd instance instead of in a login session.
    pub(super) fn logout_kill_delay(&self, user: &str, is_lingering: bool, has_scope: bool) -> Option<Duration> {
        if !self.kills_processes_of(user) {
            return None;
        }
        if !has_scope {
            return Some(Duration::ZERO);
        }
        if is_lingering { None } else { self.user_stop_delay }
    }
}

/// Returns true if lingering is enabled for `user`, which keeps their systemd instance running after logout.
pub(super) fn is_lingering(root: &Path, user: &str) -> bool {
    !user.is_empty() && !user.contains('/') && root.join("var/lib/systemd/linger").join(user).exists()
}

/// Lists the main configuration file, followed by the drop-in files sorted by name.
///
/// If several files have the same name, only the one from the directory with the highest precedence is used.
fn config_files(root: &Path) -> Vec<PathBuf> {
    let dirs = || CONFIG_DIRS.iter().map(|dir| root.join(dir));
    let main_file = dirs().map(|dir| dir.join("logind.conf")).find(|file| file.exists());
    let mut drop_ins = BTreeMap::new();
    for dir in dirs() {
        for entry in fs::read_dir(dir.join("logind.conf.d")).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "conf") {
                drop_ins.entry(entry.file_name()).or_insert(path);
            }
        }
    }
    main_file.into_iter().chain(drop_ins.into_values()).collect()
}

/// Returns the assignments in the `[Login]` section, in order. A trailing backslash continues a line.
fn parse_assignments(text: &str) -> Vec<(String, String)> {
    let mut assignments = Vec::new();
    let mut in_login_section = false;
    let mut continuation = String::new();
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if let Some(line) = line.strip_suffix('\\') {
            continuation.push_str(line);
            continuation.push(' ');
            continue;
        }
        let logical_line = std::mem::take(&mut continuation) + line;
        if logical_line.starts_with('[') {
            in_login_section = logical_line == LOGIN_SECTION;
        } else if in_login_section && let Some((name, value)) = logical_line.split_once('=') {
            assignments.push((name.trim().to_owned(), value.trim().to_owned()));
        }
    }
    assignments
}

fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "y" | "true" | "t" | "on" => Some(true),
        "0" | "no" | "n" | "false" | "f" | "off" => Some(false),
        _ => None,
    }
}

/// Appends whitespace-separated user names to a list. An empty value resets the list.
fn extend_user_list(users: &mut Vec<String>, text: &str) {
    if text.is_empty() {
        users.clear();
    }
    users.extend(text.split_whitespace().map(|user| user.trim_matches(['"', '\'']).to_owned()));
}

/// Parses a systemd.time(7) time span, such as `90` or `1min 30s`.
///
/// Returns `Some(None)` for `infinity`, and `None` if the text is invalid.
fn parse_timespan(text: &str) -> Option<Option<Duration>> {
    if text == "infinity" {
        return Some(None);
    }
    let mut rest = text.trim();
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let number_len = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, suffix) = rest.split_at(number_len);
        let suffix = suffix.trim_start();
        let unit_len = suffix.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(suffix.len());
        seconds += number.parse::<f64>().ok()? * seconds_per_unit(&suffix[..unit_len])?;
        rest = suffix[unit_len..].trim_start();
    }
    if text.is_empty() {
        return None;
    }
    Duration::try_from_secs_f64(seconds).ok().map(Some)
}

fn seconds_per_unit(unit: &str) -> Option<f64> {
    Some(match unit {
        "us" | "usec" => 1e-6,
        "ms" | "msec" => 1e-3,
        "" | "s" | "sec" | "second" | "seconds" => 1.0,
        "m" | "min" | "minute" | "minutes" => 60.0,
        "h" | "hr" | "hour" | "hours" => 3_600.0,
        "d" | "day" | "days" => 86_400.0,
        "w" | "week" | "weeks" => 604_800.0,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_config(text: &str) -> LogindConfig {
        LogindConfig::parse([text])
    }

    #[test]
    fn comments_and_other_sections_are_ignored() {
        let default_config = parse_config("[Login]\n#KillUserProcesses=yes\n; KillUserProcesses=yes\n");
        assert_eq!(default_config, LogindConfig::default());
        assert!(!default_config.kills_processes_of("ann"));
        assert!(!parse_config("[Manager]\nKillUserProcesses=yes\n").kills_processes_of("ann"), "another section");
        assert!(!parse_config("KillUserProcesses=yes\n[Login]\n").kills_processes_of("ann"), "no section");
    }

    #[test]
    fn boolean_spellings_are_accepted_and_invalid_values_ignored() {
        for yes in ["yes", "YES", "y", "true", "T", "on", "1"] {
            assert!(
                parse_config(&format!("[Login]\n  KillUserProcesses = {yes}  \n")).kills_processes_of("ann"),
                "{yes}"
            );
        }
        let override_yes_with =
            |value: &str| parse_config(&format!("[Login]\nKillUserProcesses=yes\nKillUserProcesses={value}\n"));
        for no in ["no", "N", "false", "f", "Off", "0"] {
            assert!(!override_yes_with(no).kills_processes_of("ann"), "{no}");
        }
        assert!(
            override_yes_with("maybe").kills_processes_of("ann") && override_yes_with("").kills_processes_of("ann"),
            "invalid values are ignored"
        );
    }

    #[test]
    fn user_lists_override_kill_user_processes() {
        let kill_all = parse_config("[Login]\nKillUserProcesses=1\n");
        assert!(kill_all.kills_processes_of("ann") && !kill_all.kills_processes_of("root"));
        let with_exclusions =
            parse_config("[Login]\nKillUserProcesses=1\nKillExcludeUsers=\"ann\" \\\n  bob\nKillExcludeUsers=eve\n");
        assert!(
            !with_exclusions.kills_processes_of("ann")
                && !with_exclusions.kills_processes_of("bob")
                && !with_exclusions.kills_processes_of("eve")
                && with_exclusions.kills_processes_of("root")
        );
        assert!(parse_config("[Login]\nKillUserProcesses=1\nKillExcludeUsers=\n").kills_processes_of("root"));
        let only_ann = parse_config("[Login]\nKillOnlyUsers=ann\n");
        assert!(
            only_ann.kills_processes_of("ann") && !only_ann.kills_processes_of("bob"),
            "KillOnlyUsers overrides KillUserProcesses"
        );
    }

    #[test]
    fn stop_delay_is_parsed_as_systemd_timespan() {
        let stop_delay_secs = |text: &str| {
            parse_config(&format!("[Login]\nUserStopDelaySec={text}\n")).user_stop_delay.map(|delay| delay.as_secs())
        };
        assert_eq!(["0", "90", "1min 30s", "2h", "1.5 min"].map(stop_delay_secs), [0, 90, 90, 7_200, 90].map(Some));
        assert_eq!(stop_delay_secs("infinity"), None);
        assert_eq!(["soon", "", "-1"].map(stop_delay_secs), [Some(10); 3]);
    }

    #[test]
    fn logout_kill_delay_depends_on_scope_and_lingering() {
        const LINGERING: bool = true;
        const NOT_LINGERING: bool = false;
        const IN_SCOPE: bool = true;
        const IN_SESSION: bool = false;
        let config = parse_config("[Login]\nKillUserProcesses=yes\nUserStopDelaySec=30\n");
        assert_eq!(config.logout_kill_delay("ann", NOT_LINGERING, IN_SESSION), Some(Duration::ZERO));
        assert_eq!(config.logout_kill_delay("ann", NOT_LINGERING, IN_SCOPE), Some(Duration::from_secs(30)));
        assert_eq!(config.logout_kill_delay("ann", LINGERING, IN_SCOPE), None);
        assert_eq!(
            config.logout_kill_delay("ann", LINGERING, IN_SESSION),
            Some(Duration::ZERO),
            "lingering does not preserve a session"
        );
        assert_eq!(LogindConfig::default().logout_kill_delay("ann", NOT_LINGERING, IN_SESSION), None);
    }

    #[test]
    fn config_files_follow_systemd_precedence() {
        let root = tempfile::tempdir().unwrap();
        let write_config = |file: &str, value: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("[Login]\nKillUserProcesses={value}\n")).unwrap();
        };
        let kills_ann = || LogindConfig::load(root.path()).kills_processes_of("ann");
        assert!(!kills_ann());
        write_config("usr/lib/systemd/logind.conf", "yes");
        assert!(kills_ann());
        write_config("etc/systemd/logind.conf", "no");
        assert!(!kills_ann(), "only the first main file is read");
        write_config("usr/lib/systemd/logind.conf.d/50-site.conf", "yes");
        assert!(kills_ann());
        write_config("etc/systemd/logind.conf.d/10-early.conf", "no");
        assert!(kills_ann(), "drop-ins are sorted by name, not by directory");
        write_config("run/systemd/logind.conf.d/50-site.conf", "no");
        assert!(!kills_ann(), "a drop-in in /run masks one in /usr/lib");
        write_config("etc/systemd/logind.conf.d/90-late.conf.bak", "yes");
        assert!(!kills_ann());
        assert!(!is_lingering(root.path(), "ann"));
        write_config("var/lib/systemd/linger/ann", "");
        assert!(
            is_lingering(root.path(), "ann")
                && !is_lingering(root.path(), "")
                && !is_lingering(root.path(), "../linger/ann")
        );
    }
}
