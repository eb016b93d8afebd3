//! Host labels that `where` conditions match.

use std::collections::BTreeMap;

/// Returns all labels of a host: `name`, `arch` and `os` (from the target triple), plus the custom labels in `own`.
pub fn labels(name: &str, target: &str, own: &[String]) -> BTreeMap<String, String> {
    let (arch, rest) = target.split_once('-').unwrap_or((target, ""));
    // Of `unknown-linux-gnu` this is `linux`.
    let os = rest.split('-').find(|part| ["linux", "darwin", "freebsd"].contains(part)).unwrap_or(rest);
    let known = [("name", name), ("arch", arch), ("os", os)].map(|(key, value)| (key.to_owned(), value.to_owned()));
    let own = own.iter().map(|label| match label.split_once('=') {
        Some((key, value)) => (key.to_owned(), value.to_owned()),
        None => (label.clone(), String::new()),
    });
    own.chain(known).collect()
}
