//! The locale of tasks. On every host of a batch they have the locale of the person who starts titan, so that text is
//! counted, sorted and written alike.

use std::collections::BTreeMap;

use titan_agent::serve::surroundings;
use titan_collections::SortedMap;
use titan_config::cluster::{Cluster, Reach};

/// Variable that wins over all others of a locale.
const ALL: &str = "LC_ALL";

/// Variables of a locale, without `LC_ALL`, so that a locale that is set for one host or one job wins over them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Locale(BTreeMap<String, String>);

impl Locale {
    /// Returns the locale for a batch that runs commands on these hosts. None: all of them are this machine, whose
    /// locale they have anyway.
    pub(crate) fn of_commands(cluster: &Cluster) -> Option<Self> {
        let has_others = cluster.hosts.iter().any(|host| host.reach != Reach::Local);
        has_others.then(|| Self::of(own_variables()))
    }

    fn of(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let own = |(name, value): &(String, String)| is_locale(name) && !value.is_empty() && !value.contains('\n');
        let mut own: BTreeMap<String, String> = variables.into_iter().filter(own).collect();
        if let Some(all) = own.remove(ALL) {
            own.retain(|name, _| !name.starts_with("LC_"));
            own.insert("LANG".to_owned(), all);
        }
        Self(own)
    }

    /// Returns the locale that this host daemon was given for tasks, as [`Self::lines_for`] has written it.
    pub fn inherited() -> Option<Self> {
        let lines = std::env::var(surroundings::LOCALE).ok()?;
        let variables = lines.lines().filter_map(|line| line.split_once('='));
        Some(Self(variables.map(|(name, value)| (name.into(), value.into())).collect()))
    }

    /// Returns the variables for a host as an agent is told them, one a line. The host's own variables win.
    pub fn lines_for(&self, host: &BTreeMap<String, String>) -> String {
        let own = host.iter().filter(|(name, value)| is_locale(name) && !value.contains('\n'));
        let all: SortedMap<&String, &String> = self.0.iter().chain(own).collect();
        all.into_iter().map(|(name, value)| format!("{name}={value}\n")).collect()
    }
}

/// Returns the variables of this process that are text.
pub(super) fn own_variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// True if a variable belongs to a locale, or to the language of messages.
pub(super) fn is_locale(name: &str) -> bool {
    name == "LANG" || name == "LANGUAGE" || name.starts_with("LC_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
        variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn lines(own: &[(&str, &str)], host: &[(&str, &str)]) -> String {
        Locale::of(map(own)).lines_for(&map(host))
    }

    #[test]
    fn it_is_this_users_and_nothing_else_of_the_environment() {
        let own = [("HOME", "/root"), ("LANG", "de_DE.UTF-8"), ("LC_TIME", "C"), ("LC_PAPER", ""), ("LCX", "1")];
        assert_eq!(lines(&own, &[]), "LANG=de_DE.UTF-8\nLC_TIME=C\n");
        assert_eq!(lines(&[], &[]), "");
    }

    #[test]
    fn what_is_said_for_a_host_wins_even_over_lc_all() {
        let own = [("LANG", "de_DE.UTF-8"), ("LC_ALL", "en_US.UTF-8"), ("LC_TIME", "C")];
        assert_eq!(lines(&own, &[]), "LANG=en_US.UTF-8\n");
        assert_eq!(
            lines(&own, &[("LANG", "C"), ("LC_TIME", "fr_FR.UTF-8"), ("X", "1")]),
            "LANG=C\nLC_TIME=fr_FR.UTF-8\n"
        );
        assert_eq!(lines(&own, &[("LC_ALL", "C")]), "LANG=en_US.UTF-8\nLC_ALL=C\n");
    }
}
