//! Determines the locale for tasks, and whether the host kills the agent when the user logs out.
//!
//! The *bridge*, the process that starts the agent, determines both. It passes its findings to the agent in an
//! environment variable, so that they can be reported to the user.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use titan_proto::handshake::HostEnvironment;

use super::logind::{self, LogindConfig};
use crate::env_vars::HOST_ENVIRONMENT;

/// Environment variable that passes the requested locale to the bridge, as one `NAME=value` line per locale variable.
pub const LOCALE_VARIABLE: &str = "TITAN_LOCALE";

/// The variable that selects the language of messages. It is part of the locale, along with `LANG` and `LC_*`.
const LANGUAGE: &str = "LANGUAGE";

/// Sets the locale variables on the command that starts an agent, and passes a [`HostEnvironment`] to that agent.
pub(super) fn configure_command(command: &mut Command, logout_kill_delay: Option<Duration>) {
    let mut host_environment = HostEnvironment { logout_kill_delay, ..HostEnvironment::default() };
    if let Ok(locale_lines) = std::env::var(LOCALE_VARIABLE) {
        let requested = locale_lines.lines().filter_map(|line| line.split_once('=')).collect();
        let locale = resolve_locale(requested, is_locale_available);
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_locale_variable(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command.envs(&locale.variables).env_remove(LOCALE_VARIABLE);
        host_environment.locale_fallback = locale.fallback;
    }
    command.env(HOST_ENVIRONMENT, host_environment.to_lines());
}

/// Reads the [`HostEnvironment`] that [`configure_command`] passed to this process.
pub(super) fn from_env() -> HostEnvironment {
    HostEnvironment::from_lines(&std::env::var(HOST_ENVIRONMENT).unwrap_or_default())
}

/// Returns `(logout_kill_delay, needs_scope)` for an agent that this process starts.
///
/// `logout_kill_delay` is how long after the user's last logout the agent is killed, or `None` if it survives.
/// `needs_scope` is true if the agent must be started in a systemd scope (`systemd-run --scope`) to live that long.
pub(super) fn logout_policy(can_create_scope: impl FnOnce() -> bool) -> (Option<Duration>, bool) {
    // `pam_systemd` sets this variable at login. Without it, this process is not in a logind session.
    if std::env::var_os("XDG_SESSION_ID").is_none() {
        return (None, false);
    }
    let user = if rustix::process::getuid().is_root() {
        "root".to_owned()
    } else {
        std::env::var("LOGNAME").or_else(|_| std::env::var("USER")).unwrap_or_default()
    };
    let config = LogindConfig::load(Path::new("/"));
    let needs_scope = config.kills_processes_of(&user) && can_create_scope();
    (config.logout_kill_delay(&user, logind::is_lingering(Path::new("/"), &user), needs_scope), needs_scope)
}

fn is_locale_variable(name: &str) -> bool {
    name == "LANG" || name == LANGUAGE || name.starts_with("LC_")
}

/// The locale that tasks will run with.
#[derive(Debug, PartialEq, Eq)]
struct ResolvedLocale<'a> {
    variables: BTreeMap<&'a str, &'a str>,
    /// Set if a requested locale is not installed. Contains the name of the substitute locale, followed by the names of
    /// the missing ones, separated by spaces.
    fallback: Option<String>,
}

/// Resolves the requested locale variables against the locales that the host has installed.
///
/// If a UTF-8 locale is missing, the substitute is another UTF-8 locale, preferably `C.UTF-8`. In all other cases, the
/// substitute is `C`. Any substitution also unsets `LANGUAGE`.
fn resolve_locale<'a>(
    mut requested: BTreeMap<&'a str, &'a str>,
    is_available: impl Fn(&BTreeMap<&str, &str>) -> bool,
) -> ResolvedLocale<'a> {
    let needs_locale_data = |name: &str, value: &str| name != LANGUAGE && !["", "C", "POSIX"].contains(&value);
    let locale_names: BTreeSet<&str> =
        requested.iter().filter(|(name, value)| needs_locale_data(name, value)).map(|(_, value)| *value).collect();
    if locale_names.is_empty() || is_available(&requested) {
        return ResolvedLocale { variables: requested, fallback: None };
    }
    let is_name_available = |name: &str| is_available(&BTreeMap::from([("LANG", name)]));
    let missing_names: Vec<&str> = locale_names.into_iter().filter(|name| !is_name_available(name)).collect();
    if missing_names.is_empty() {
        return ResolvedLocale { variables: requested, fallback: None };
    }
    let needs_utf8 = missing_names.iter().any(|value| value.to_ascii_lowercase().replace('-', "").contains("utf8"));
    // Before glibc 2.35, some distributions had no C.UTF-8.
    let candidates: &[&str] = if needs_utf8 { &["C.UTF-8", "en_US.UTF-8"] } else { &[] };
    let substitute = candidates.iter().find(|name| is_name_available(name)).unwrap_or(&"C");
    requested.retain(|name, _| *name != LANGUAGE);
    for value in requested.values_mut().filter(|value| missing_names.contains(value)) {
        *value = substitute;
    }
    ResolvedLocale { variables: requested, fallback: Some(format!("{substitute} {}", missing_names.join(" "))) }
}

/// Returns true if the locale that `variables` select is installed.
///
/// The `locale` command prints a warning if it is not. If that command does not exist, any locale is accepted.
fn is_locale_available(variables: &BTreeMap<&str, &str>) -> bool {
    let mut command = Command::new("locale");
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_locale_variable(&name.to_string_lossy())) {
        command.env_remove(name);
    }
    let output = command.envs(variables).stdin(Stdio::null()).output().ok();
    output.is_none_or(|output| output.stderr.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUESTED_LOCALE: [(&str, &str); 2] = [("LANG", "de_DE.UTF-8"), ("LC_TIME", "en_DK.utf8")];

    #[test]
    fn available_locale_is_used_unchanged() {
        let requested = BTreeMap::from(REQUESTED_LOCALE);
        assert_eq!(
            resolve_locale(requested.clone(), |_| true),
            ResolvedLocale { variables: requested, fallback: None }
        );
        for builtin_locale in [BTreeMap::new(), BTreeMap::from([("LANG", "C"), ("LC_ALL", ""), (LANGUAGE, "de")])] {
            let is_available = |_: &BTreeMap<&str, &str>| panic!("built-in locales need no check");
            assert_eq!(
                resolve_locale(builtin_locale.clone(), is_available),
                ResolvedLocale { variables: builtin_locale, fallback: None }
            );
        }
    }

    #[test]
    fn missing_locale_falls_back_to_same_encoding() {
        let fallback_for = |requested: &[(&'static str, &'static str)], installed: &str| {
            let locale = resolve_locale(requested.iter().copied().collect(), |variables| {
                variables.get("LANG") == Some(&installed)
            });
            let fallback = locale.fallback.unwrap();
            assert!(locale.variables.values().all(|value| fallback.split(' ').next() == Some(value)));
            fallback
        };
        assert_eq!(fallback_for(&REQUESTED_LOCALE, "C.UTF-8"), "C.UTF-8 de_DE.UTF-8 en_DK.utf8");
        assert_eq!(fallback_for(&REQUESTED_LOCALE, "en_US.UTF-8"), "en_US.UTF-8 de_DE.UTF-8 en_DK.utf8");
        assert_eq!(fallback_for(&REQUESTED_LOCALE, "none"), "C de_DE.UTF-8 en_DK.utf8");
        assert_eq!(fallback_for(&[("LC_ALL", "de_DE@euro")], "C.UTF-8"), "C de_DE@euro");
    }

    #[test]
    fn only_missing_locale_categories_are_replaced() {
        let installed = ["de_DE.UTF-8", "C.UTF-8"];
        let locale = resolve_locale(BTreeMap::from(REQUESTED_LOCALE), |variables| {
            variables.values().all(|value| installed.contains(value))
        });
        let variables = BTreeMap::from([("LANG", "de_DE.UTF-8"), ("LC_TIME", "C.UTF-8")]);
        assert_eq!(locale, ResolvedLocale { variables, fallback: Some("C.UTF-8 en_DK.utf8".to_owned()) });
    }
}
