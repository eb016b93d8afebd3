//! Surroundings of an agent: the locale that titan wants for its tasks, and what the host does with processes that a user leaves
//! running. The process that starts the agent takes care of both, and leaves word for the agent of what people should know.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::handshake::Surroundings;

use super::logind::{self, Settings};
use crate::variables::SURROUNDINGS;

/// Variable that tells the process that starts an agent which locale the tasks are to have: `NAME=value`, a line each.
pub const LOCALE: &str = "TITAN_LOCALE";

/// Variable with the language of messages. It belongs to the locale, as do `LANG` and all variables that begin with `LC_`.
const LANGUAGE: &str = "LANGUAGE";

/// Sets the surroundings of an agent that is about to be started.
pub(super) fn prepare(agent: &mut Command, end_after_logout: Option<Duration>) {
    let mut surroundings = Surroundings { end_after_logout, ..Surroundings::default() };
    if let Ok(wanted) = std::env::var(LOCALE) {
        let wanted = wanted.lines().filter_map(|line| line.split_once('=')).collect();
        let locale = nearest(wanted, can_be_had);
        std::env::vars_os().map(|(name, _)| name).filter(|name| is_locale(&name.to_string_lossy())).for_each(|name| {
            agent.env_remove(name);
        });
        agent.envs(&locale.variables).env_remove(LOCALE);
        surroundings.locale = locale.instead;
    }
    agent.env(SURROUNDINGS, surroundings.to_lines());
}

/// Reads what the process that started this agent has left word of.
pub(super) fn told() -> Surroundings {
    Surroundings::from_lines(&std::env::var(SURROUNDINGS).unwrap_or_default())
}

/// Returns how long after the last login this user's processes end, and whether an agent needs a scope of its own to live that long.
pub(super) fn after_logout(can_scope: impl FnOnce() -> bool) -> (Option<Duration>, bool) {
    // The variable is set by logind's own part of a login. Without it this process is in no session.
    if std::env::var_os("XDG_SESSION_ID").is_none() {
        return (None, false);
    }
    let user = match rustix::process::getuid().is_root() {
        true => "root".to_owned(),
        false => std::env::var("LOGNAME").or_else(|_| std::env::var("USER")).unwrap_or_default(),
    };
    let settings = Settings::of_machine(Path::new("/"));
    let has_scope = settings.kills(&user) && can_scope();
    (settings.end_after_logout(&user, logind::lingers(Path::new("/"), &user), has_scope), has_scope)
}

fn is_locale(name: &str) -> bool {
    name == "LANG" || name == LANGUAGE || name.starts_with("LC_")
}

/// Variables of a locale. If it isn't the one that was wanted, `instead` names this one and what isn't there.
#[derive(Debug, PartialEq, Eq)]
struct Locale<'a> {
    variables: SortedMap<&'a str, &'a str>,
    instead: Option<String>,
}

/// Returns the locale that is wanted, if this host has it. What the host lacks is replaced by a locale with the same encoding, if
/// possible one that sorts text by its bytes.
fn nearest<'a>(mut wanted: SortedMap<&'a str, &'a str>, has: impl Fn(&SortedMap<&str, &str>) -> bool) -> Locale<'a> {
    let is_special = |name: &str, value: &str| name != LANGUAGE && !["", "C", "POSIX"].contains(&value);
    let special: SortedSet<&str> =
        wanted.iter().filter(|(name, value)| is_special(name, value)).map(|(_, value)| *value).collect();
    if special.is_empty() || has(&wanted) {
        return Locale { variables: wanted, instead: None };
    }
    let has_one = |name: &str| has(&SortedMap::from([("LANG", name)]));
    let lacks: Vec<&str> = special.into_iter().filter(|name| !has_one(name)).collect();
    if lacks.is_empty() {
        return Locale { variables: wanted, instead: None };
    }
    let is_utf8 = lacks.iter().any(|value| value.to_ascii_lowercase().replace('-', "").contains("utf8"));
    // Before glibc 2.35 some distributions had no C.UTF-8.
    let candidates: &[&str] = if is_utf8 { &["C.UTF-8", "en_US.UTF-8"] } else { &[] };
    let found = candidates.iter().find(|name| has_one(name)).unwrap_or(&"C");
    wanted.retain(|name, _| *name != LANGUAGE);
    wanted.values_mut().filter(|value| lacks.contains(value)).for_each(|value| *value = found);
    Locale { variables: wanted, instead: Some(format!("{found} {}", lacks.join(" "))) }
}

/// Returns true if a program gets that locale when it asks for its own. `locale` complains if not; where there is no such
/// command, every name will do.
fn can_be_had(variables: &SortedMap<&str, &str>) -> bool {
    let mut asked = Command::new("locale");
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_locale(&name.to_string_lossy())) {
        asked.env_remove(name);
    }
    let output = asked.envs(variables).stdin(Stdio::null()).output().ok();
    output.is_none_or(|output| output.stderr.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    const GERMAN: [(&str, &str); 2] = [("LANG", "de_DE.UTF-8"), ("LC_TIME", "en_DK.utf8")];

    #[test]
    fn a_locale_that_is_there_is_taken_as_it_is() {
        let wanted = SortedMap::from(GERMAN);
        assert_eq!(nearest(wanted.clone(), |_| true), Locale { variables: wanted, instead: None });
        for none in [SortedMap::new(), SortedMap::from([("LANG", "C"), ("LC_ALL", ""), (LANGUAGE, "de")])] {
            let asked = |_: &SortedMap<&str, &str>| panic!("every host has that");
            assert_eq!(nearest(none.clone(), asked), Locale { variables: none, instead: None });
        }
    }

    #[test]
    fn one_that_is_not_there_gives_way_to_one_with_the_same_encoding() {
        let instead = |wanted: &[(&'static str, &'static str)], there: &str| {
            let locale = nearest(wanted.iter().copied().collect(), |asked| asked.get("LANG") == Some(&there));
            let instead = locale.instead.unwrap();
            assert!(locale.variables.values().all(|value| instead.split(' ').next() == Some(value)));
            instead
        };
        assert_eq!(instead(&GERMAN, "C.UTF-8"), "C.UTF-8 de_DE.UTF-8 en_DK.utf8");
        assert_eq!(instead(&GERMAN, "en_US.UTF-8"), "en_US.UTF-8 de_DE.UTF-8 en_DK.utf8");
        assert_eq!(instead(&GERMAN, "none"), "C de_DE.UTF-8 en_DK.utf8");
        assert_eq!(instead(&[("LC_ALL", "de_DE@euro")], "C.UTF-8"), "C de_DE@euro");
    }

    #[test]
    fn what_is_there_of_a_locale_stays() {
        let there = ["de_DE.UTF-8", "C.UTF-8"];
        let locale = nearest(SortedMap::from(GERMAN), |asked| asked.values().all(|value| there.contains(value)));
        let variables = SortedMap::from([("LANG", "de_DE.UTF-8"), ("LC_TIME", "C.UTF-8")]);
        assert_eq!(locale, Locale { variables, instead: Some("C.UTF-8 en_DK.utf8".to_owned()) });
    }
}
