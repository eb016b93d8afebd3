//! Finds out what becomes of a user's processes when the user's last login ends. Systemd's logind decides that:
//! logind.conf(5), loginctl(1).

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use titan_collections::SortedMap;

/// Folders where its configuration may be, below the root folder. The first one counts.
const FOLDERS: [&str; 5] = ["etc/systemd", "run/systemd", "usr/local/lib/systemd", "usr/lib/systemd", "lib/systemd"];
/// Section of the configuration that counts.
const SECTION: &str = "[Login]";

/// Settings of logind, with systemd's defaults as every distribution has them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    kills: bool,
    /// Users whose processes are killed. Empty: everybody's, if anybody's are killed at all.
    kills_only: Vec<String>,
    spares: Vec<String>,
    /// Time for which a user's own systemd stays after the last login. None: for ever.
    stop_delay: Option<Duration>,
}

impl Default for Settings {
    fn default() -> Self {
        let kills_only = Vec::new();
        let spares = vec!["root".to_owned()];
        Self { kills: false, kills_only, spares, stop_delay: Some(Duration::from_secs(10)) }
    }
}

impl Settings {
    /// Reads the settings of the machine that has this root folder.
    pub(super) fn of_machine(root: &Path) -> Self {
        let texts: Vec<String> = files(root).iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
        Self::read(texts.iter().map(String::as_str))
    }

    /// Reads the settings that these files make together, in their order.
    pub(super) fn read<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let mut settings = Self::default();
        // Listed users are added to those listed before, but not to the default.
        let mut spares = None;
        for text in texts {
            for (name, value) in assignments(text) {
                match name.as_str() {
                    "KillUserProcesses" => settings.kills = boolean(&value).unwrap_or(settings.kills),
                    "KillOnlyUsers" => add(&mut settings.kills_only, &value),
                    "KillExcludeUsers" => add(spares.get_or_insert_default(), &value),
                    "UserStopDelaySec" => settings.stop_delay = span(&value).unwrap_or(settings.stop_delay),
                    _ => {}
                }
            }
        }
        settings.spares = spares.unwrap_or(settings.spares);
        settings
    }

    /// Returns true if what that user leaves running in a session is ended with it.
    pub(super) fn kills(&self, user: &str) -> bool {
        let has = |users: &[String]| users.iter().any(|name| name == user);
        match has(&self.spares) {
            true => false,
            false if self.kills_only.is_empty() => self.kills,
            false => has(&self.kills_only),
        }
    }

    /// Returns how long after the end of a user's last login an agent ends. The agent runs in a session, or with `has_scope` in a scope
    /// of the user's own systemd. None: it doesn't end.
    pub(super) fn end_after_logout(&self, user: &str, lingers: bool, has_scope: bool) -> Option<Duration> {
        match has_scope {
            _ if !self.kills(user) => None,
            false => Some(Duration::ZERO),
            true => self.stop_delay.filter(|_| !lingers),
        }
    }
}

/// Returns true if the user's own systemd stays whoever is logged in.
pub(super) fn lingers(root: &Path, user: &str) -> bool {
    !user.is_empty() && !user.contains('/') && root.join("var/lib/systemd/linger").join(user).exists()
}

/// Lists the main file, then the files that are dropped in beside it, sorted by name. Of several with one name, the first folder's counts.
fn files(root: &Path) -> Vec<PathBuf> {
    let folders = || FOLDERS.iter().map(|folder| root.join(folder));
    let main = folders().map(|folder| folder.join("logind.conf")).find(|file| file.exists());
    let mut dropped = SortedMap::new();
    for folder in folders() {
        for entry in fs::read_dir(folder.join("logind.conf.d")).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.extension().is_some_and(|extension| extension == "conf") {
                dropped.entry(entry.file_name()).or_insert(path);
            }
        }
    }
    main.into_iter().chain(dropped.into_values()).collect()
}

/// Returns the assignments of the section, in order. A line that ends in a backslash goes on in the next.
fn assignments(text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut is_ours = false;
    let mut line = String::new();
    for part in text.lines().map(str::trim).filter(|part| !part.starts_with(['#', ';'])) {
        if let Some(part) = part.strip_suffix('\\') {
            line.push_str(part);
            line.push(' ');
            continue;
        }
        let whole = std::mem::take(&mut line) + part;
        if whole.starts_with('[') {
            is_ours = whole == SECTION;
        } else if let Some((name, value)) = whole.split_once('=').filter(|_| is_ours) {
            found.push((name.trim().to_owned(), value.trim().to_owned()));
        }
    }
    found
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "yes" | "y" | "true" | "t" | "on" => Some(true),
        "0" | "no" | "n" | "false" | "f" | "off" => Some(false),
        _ => None,
    }
}

/// Adds users to a list. An empty text empties it.
fn add(users: &mut Vec<String>, text: &str) {
    if text.is_empty() {
        users.clear();
    }
    users.extend(text.split_whitespace().map(|user| user.trim_matches(['"', '\'']).to_owned()));
}

/// Reads a time as systemd.time(7) writes it: `90`, `1min 30s`, `infinity`. The outer None: the text is no time. The inner None: for ever.
fn span(text: &str) -> Option<Option<Duration>> {
    if text == "infinity" {
        return Some(None);
    }
    let mut rest = text.trim();
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let number = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (count, after) = rest.split_at(number);
        let after = after.trim_start();
        let unit = after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len());
        seconds += count.parse::<f64>().ok()? * seconds_of(&after[..unit])?;
        rest = after[unit..].trim_start();
    }
    Duration::try_from_secs_f64(seconds).ok().filter(|_| !text.is_empty()).map(Some)
}

fn seconds_of(unit: &str) -> Option<f64> {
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

    fn one(text: &str) -> Settings {
        Settings::read([text])
    }

    #[test]
    fn nobody_is_killed_by_default_and_comments_say_nothing() {
        let default = one("[Login]\n#KillUserProcesses=yes\n; KillUserProcesses=yes\n");
        assert_eq!(default, Settings::default());
        assert!(!default.kills("ann"));
        assert!(!one("[Manager]\nKillUserProcesses=yes\n").kills("ann"), "another section");
        assert!(!one("KillUserProcesses=yes\n[Login]\n").kills("ann"), "no section");
    }

    #[test]
    fn each_spelling_of_a_boolean_counts_and_anything_else_does_not() {
        for yes in ["yes", "YES", "y", "true", "T", "on", "1"] {
            assert!(one(&format!("[Login]\n  KillUserProcesses = {yes}  \n")).kills("ann"), "{yes}");
        }
        let then = |value: &str| one(&format!("[Login]\nKillUserProcesses=yes\nKillUserProcesses={value}\n"));
        for no in ["no", "N", "false", "f", "Off", "0"] {
            assert!(!then(no).kills("ann"), "{no}");
        }
        assert!(then("maybe").kills("ann") && then("").kills("ann"), "what can't be read changes nothing");
    }

    #[test]
    fn users_may_be_spared_or_singled_out() {
        let all = one("[Login]\nKillUserProcesses=1\n");
        assert!(all.kills("ann") && !all.kills("root"));
        let spared = one("[Login]\nKillUserProcesses=1\nKillExcludeUsers=\"ann\" \\\n  bob\nKillExcludeUsers=eve\n");
        assert!(!spared.kills("ann") && !spared.kills("bob") && !spared.kills("eve") && spared.kills("root"));
        assert!(one("[Login]\nKillUserProcesses=1\nKillExcludeUsers=\n").kills("root"));
        let only = one("[Login]\nKillOnlyUsers=ann\n");
        assert!(only.kills("ann") && !only.kills("bob"), "whatever KillUserProcesses says");
    }

    #[test]
    fn times_are_read_as_systemd_writes_them() {
        let seconds = |text: &str| one(&format!("[Login]\nUserStopDelaySec={text}\n")).stop_delay.map(|s| s.as_secs());
        assert_eq!(["0", "90", "1min 30s", "2h", "1.5 min"].map(seconds), [0, 90, 90, 7_200, 90].map(Some));
        assert_eq!(seconds("infinity"), None);
        assert_eq!(["soon", "", "-1"].map(seconds), [Some(10); 3]);
    }

    #[test]
    fn an_agent_ends_with_the_last_login_unless_something_keeps_it() {
        let kills = one("[Login]\nKillUserProcesses=yes\nUserStopDelaySec=30\n");
        assert_eq!(kills.end_after_logout("ann", false, false), Some(Duration::ZERO));
        assert_eq!(kills.end_after_logout("ann", false, true), Some(Duration::from_secs(30)));
        assert_eq!(kills.end_after_logout("ann", true, true), None);
        assert_eq!(kills.end_after_logout("ann", true, false), Some(Duration::ZERO), "lingering keeps no session");
        assert_eq!(Settings::default().end_after_logout("ann", false, false), None);
    }

    #[test]
    fn what_is_dropped_in_comes_after_the_main_file_and_etc_before_lib() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, kills: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("[Login]\nKillUserProcesses={kills}\n")).unwrap();
        };
        let kills = || Settings::of_machine(root.path()).kills("ann");
        assert!(!kills());
        write("usr/lib/systemd/logind.conf", "yes");
        assert!(kills());
        write("etc/systemd/logind.conf", "no");
        assert!(!kills(), "only one main file counts");
        write("usr/lib/systemd/logind.conf.d/50-site.conf", "yes");
        assert!(kills());
        write("etc/systemd/logind.conf.d/10-early.conf", "no");
        assert!(kills(), "by name, not by folder");
        write("run/systemd/logind.conf.d/50-site.conf", "no");
        assert!(!kills(), "the same name in a folder that comes first");
        write("etc/systemd/logind.conf.d/90-late.conf.bak", "yes");
        assert!(!kills());
        assert!(!lingers(root.path(), "ann"));
        write("var/lib/systemd/linger/ann", "");
        assert!(lingers(root.path(), "ann") && !lingers(root.path(), "") && !lingers(root.path(), "../linger/ann"));
    }
}
