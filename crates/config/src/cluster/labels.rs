//! Host labels that `where` conditions match.

use std::collections::BTreeMap;

/// Returns all labels of a host: `name`, `arch` and `os` (from the target triple), plus `custom_labels`.
pub fn labels(name: &str, target: &str, custom_labels: &[String]) -> BTreeMap<String, String> {
    let (arch, rest) = target.split_once('-').unwrap_or((target, ""));
    // For example, `unknown-linux-gnu` yields `linux`.
    let os = rest.split('-').find(|part| ["linux", "darwin", "freebsd"].contains(part)).unwrap_or(rest);
    let builtin_pairs =
        [("name", name), ("arch", arch), ("os", os)].map(|(key, value)| (key.to_owned(), value.to_owned()));
    let custom_pairs = custom_labels.iter().map(|label| match label.split_once('=') {
        Some((key, value)) => (key.to_owned(), value.to_owned()),
        None => (label.clone(), String::new()),
    });
    custom_pairs.chain(builtin_pairs).collect()
}
