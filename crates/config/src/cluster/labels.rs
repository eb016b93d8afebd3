//! Host labels, which `--where` conditions match to select the hosts for a task.

use std::collections::BTreeMap;

/// Returns all labels of a host by key: the built-in labels `name`, `arch` and `os`, plus `custom_labels`.
///
/// `target` is the host's target triple, which determines `arch` and `os`. Each custom label is `KEY=VALUE`, or a bare
/// `KEY` with an empty value.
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
