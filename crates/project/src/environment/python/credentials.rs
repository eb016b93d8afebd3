//! Passes the passwords of package indexes to the local uv, and keeps them out of messages.
//!
//! uv omits an index's password from the URLs that it resolves. When it installs them, it finds the password in its own
//! settings, but it no longer reads the requirements files.

use std::collections::BTreeMap;
use std::fmt;

/// Each option of a requirements file that names an index, with the variable that passes its URL to uv and the
/// separator of that variable's values. The main index becomes an extra one, so that builds can still use uv's default.
const INDEX_OPTIONS: [(&[&str], &str, char); 2] = [
    (&["--index-url", "--extra-index-url", "-i"], "UV_EXTRA_INDEX_URL", ' '),
    (&["--find-links", "-f"], "UV_FIND_LINKS", ','),
];

/// The indexes whose URLs in the requirements files have credentials, as environment variables for uv. Unlike
/// arguments, these are hidden from other users.
pub(super) struct PrivateIndexes(BTreeMap<&'static str, String>);

impl PrivateIndexes {
    pub(super) fn find(requirements: &str, read_variable: impl Fn(&str) -> Option<String>) -> Self {
        let mut variables = BTreeMap::new();
        for line in requirements.replace("\\\r\n", "").replace("\\\n", "").lines() {
            for (options, variable, separator) in INDEX_OPTIONS {
                let value = options.iter().find_map(|option| line.trim_start().strip_prefix(option));
                let Some(url) = value.and_then(|value| value.trim_start_matches('=').split_whitespace().next()) else {
                    continue;
                };
                let url = expand_variables(url.trim_matches(['"', '\'']), &read_variable);
                if url.split_once("://").is_some_and(|(_, rest)| credentials_len(rest).is_some()) {
                    let urls = variables.entry(variable).or_insert_with(|| read_variable(variable).unwrap_or_default());
                    urls.extend((!urls.is_empty()).then_some(separator));
                    urls.push_str(&url.replace(separator, &format!("%{:02X}", u32::from(separator))));
                }
            }
        }
        Self(variables)
    }

    pub(super) fn variables(&self) -> &BTreeMap<&'static str, String> {
        &self.0
    }
}

impl fmt::Debug for PrivateIndexes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PrivateIndexes").finish_non_exhaustive()
    }
}

/// Replaces each `${NAME}` whose variable is set, as pip and uv do.
fn expand_variables(text: &str, read_variable: &impl Fn(&str) -> Option<String>) -> String {
    let mut parts = text.split("${");
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |expanded, part| {
        let replacement = part.split_once('}').and_then(|(name, rest)| Some(read_variable(name)? + rest));
        expanded + &replacement.unwrap_or_else(|| format!("${{{part}"))
    })
}

/// Masks the credentials of each URL in `message`. uv does so itself, except in URLs and lines that it cannot parse.
pub(super) fn redact(message: &str) -> String {
    let mut parts = message.split("://");
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |redacted, part| match credentials_len(part) {
        Some(length) => redacted + "://****" + &part[length..],
        None => redacted + "://" + part,
    })
}

/// Returns the length of the user name and password at the start of `text`, which follows a URL's `://`.
fn credentials_len(text: &str) -> Option<usize> {
    let url = text.split(char::is_whitespace).next()?;
    let authority = url.split('/').next()?;
    // An `@` in the path usually starts a git revision. After an invalid port, it ends a password that has a slash.
    let has_invalid_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    match authority.rfind('@') {
        None if has_invalid_port => url.rfind('@'),
        position => position,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_indexes_with_credentials_are_added_to_variables() {
        let requirements = "-i http://public/\n--extra-index-url=http://me:${TOKEN}@a/ # x\n# -i http://old:x@b/\n\
                            -f \\\n 'http://${TOKEN}@c/${UNSET}'\nlib @ http://me:x@d/lib.whl";
        let environment = BTreeMap::from([("TOKEN", "a,b"), ("UV_EXTRA_INDEX_URL", "http://own/")]);
        let indexes = PrivateIndexes::find(requirements, |name| environment.get(name).map(ToString::to_string));
        assert_eq!(indexes.variables()["UV_EXTRA_INDEX_URL"], "http://own/ http://me:a,b@a/");
        assert_eq!(indexes.variables()["UV_FIND_LINKS"], "http://a%2Cb@c/${UNSET}");
    }

    #[test]
    fn credentials_are_masked_but_git_revisions_are_not() {
        for credentials in ["token", "me:secret", "me@home:se@cret", "me:se/cret"] {
            assert_eq!(redact(&format!("bad `http://{credentials}@a/b` @ 1")), "bad `http://****@a/b` @ 1");
        }
        assert_eq!(redact("git+http://a:80/lib@main"), "git+http://a:80/lib@main");
    }
}
