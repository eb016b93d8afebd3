//! Passes the user's locale to the tasks on all hosts, so that they count, sort and format text identically.

use std::collections::BTreeMap;

use titan_agent::serve::host_environment;
use titan_config::cluster::{Cluster, ConnectionMethod};
use titan_proto::handshake::HostEnvironment;

/// The variable that overrides all other locale variables.
const LC_ALL: &str = "LC_ALL";

/// The locale variables for tasks. `LC_ALL` is converted to `LANG`, so that a host or job can still override the
/// locale.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskLocale(BTreeMap<String, String>);

impl From<BTreeMap<String, String>> for TaskLocale {
    fn from(variables: BTreeMap<String, String>) -> Self {
        Self(variables)
    }
}

impl TaskLocale {
    /// Returns the user's locale, or `None` if all hosts are local and therefore inherit it.
    pub(crate) fn for_cluster(cluster: &Cluster) -> Option<Self> {
        let has_remote_hosts = cluster.hosts.iter().any(|host| host.reach != ConnectionMethod::Local);
        has_remote_hosts.then(|| Self::from_env(unicode_env_vars()))
    }

    fn from_env(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let is_relevant =
            |(name, value): &(String, String)| is_locale_var(name) && !value.is_empty() && !value.contains('\n');
        let mut locale_vars: BTreeMap<String, String> = variables.into_iter().filter(is_relevant).collect();
        if let Some(lc_all) = locale_vars.remove(LC_ALL) {
            locale_vars.retain(|name, _| !name.starts_with("LC_"));
            locale_vars.insert("LANG".to_owned(), lc_all);
        }
        Self(locale_vars)
    }

    /// Returns the locale that Titan passed to this process when starting it as a host daemon. The locale is read from
    /// an environment variable, in the format of [`Self::encode_for_host`].
    pub fn inherited() -> Option<Self> {
        let lines = std::env::var(host_environment::LOCALE_VARIABLE).ok()?;
        let variables = lines.lines().filter_map(|line| line.split_once('='));
        Some(Self(variables.map(|(name, value)| (name.into(), value.into())).collect()))
    }

    pub fn variables(&self) -> &BTreeMap<String, String> {
        &self.0
    }

    /// Returns the locale that the agent of a host provides when it is asked for this one.
    #[must_use]
    pub fn as_provided_by(&self, host: &HostEnvironment) -> Self {
        let mut provided = self.clone();
        if let Some((substitute, missing)) = host.missing_locales() {
            for value in provided.0.values_mut().filter(|value| missing.split(' ').any(|name| name == *value)) {
                substitute.clone_into(value);
            }
        }
        provided
    }

    /// Returns the two values of the first variable that differs, unless `is_overridden` selects it or `LC_ALL`.
    pub fn find_difference(&self, other: &Self, is_overridden: &dyn Fn(&str) -> bool) -> Option<(String, String)> {
        if is_overridden(LC_ALL) {
            return None;
        }
        // `UTF-8` is the name of `C.UTF-8` on macOS.
        let value_in = |locale: &Self, name: &str| match locale.0.get(name).map_or("C", String::as_str) {
            "UTF-8" => "C.UTF-8".to_owned(),
            value => value.to_owned(),
        };
        let names = self.0.keys().chain(other.0.keys()).filter(|name| !is_overridden(name));
        names.map(|name| (value_in(self, name), value_in(other, name))).find(|(own, other)| own != other)
    }

    /// Encodes the locale for an agent as `NAME=VALUE` lines. Locale variables in `host_env` take precedence.
    pub fn encode_for_host(&self, host_env: &BTreeMap<String, String>) -> String {
        let host_vars = host_env.iter().filter(|(name, value)| is_locale_var(name) && !value.contains('\n'));
        let merged_vars: BTreeMap<&String, &String> = self.0.iter().chain(host_vars).collect();
        merged_vars.into_iter().map(|(name, value)| format!("{name}={value}\n")).collect()
    }
}

/// Returns the environment variables of this process, skipping those that are not valid Unicode.
pub(super) fn unicode_env_vars() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Returns `true` if the variable `name` selects a locale or a message language.
pub(super) fn is_locale_var(name: &str) -> bool {
    name == "LANG" || name == "LANGUAGE" || name.starts_with("LC_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn env_map(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
        variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn encode(user_env: &[(&str, &str)], host_env: &[(&str, &str)]) -> String {
        TaskLocale::from_env(env_map(user_env)).encode_for_host(&env_map(host_env))
    }

    #[test]
    fn includes_only_nonempty_locale_variables() {
        let user_env = [("HOME", "/root"), ("LANG", "de_DE.UTF-8"), ("LC_TIME", "C"), ("LC_PAPER", ""), ("LCX", "1")];
        assert_eq!(encode(&user_env, &[]), "LANG=de_DE.UTF-8\nLC_TIME=C\n");
        assert_eq!(encode(&[], &[]), "");
    }

    #[test]
    fn host_variables_override_user_lc_all() {
        let user_env = [("LANG", "de_DE.UTF-8"), ("LC_ALL", "en_US.UTF-8"), ("LC_TIME", "C")];
        assert_eq!(encode(&user_env, &[]), "LANG=en_US.UTF-8\n");
        assert_eq!(
            encode(&user_env, &[("LANG", "C"), ("LC_TIME", "fr_FR.UTF-8"), ("X", "1")]),
            "LANG=C\nLC_TIME=fr_FR.UTF-8\n"
        );
        assert_eq!(encode(&user_env, &[("LC_ALL", "C")]), "LANG=en_US.UTF-8\nLC_ALL=C\n");
    }
}
