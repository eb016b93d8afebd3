//! Parses and resolves the host lists of `-S, --hosts`.
//!
//! A list is a comma-separated sequence of `[SLOTS/][USER@]HOST[:PORT]`, where `SLOTS` is the number of concurrent
//! tasks. A `HOST` of `:` stands for the local machine. Any other `HOST` is looked up in the cluster file, and is
//! treated as an SSH destination if it is not found there. A `HOST` may contain [`ranges`], as in `node[1-4]`.

use std::collections::HashSet;

use titan_config::cluster::destination::{Destination, DestinationError};
use titan_config::cluster::slots::{Jobs, MAX_SLOTS};
use titan_config::cluster::{ConnectionMethod, Host, LOCAL_NAME};
use titan_config::ranges;
use titan_config::suggest::closest_match;
use titan_config::text::shorten;

use super::cluster_file::ClusterFile;
use super::{HostError, HostListError};
use crate::batch::ClusterFileOrigin;

/// The list item that stands for the local machine.
pub const LOCAL_HOST_SHORTHAND: &str = ":";
/// Maximum number of hosts in a list. A longer list is assumed to be a mistake.
pub const MAX_HOSTS: usize = 10_000;
/// Maximum number of host names that a hint lists when an unknown name has no close match.
const MAX_NAMES_IN_HINT: usize = 8;

/// One item of a host list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HostListItem {
    /// The slot count before the slash, if any. At least 1.
    slots: Option<u32>,
    /// The text after the slot count: [`LOCAL_HOST_SHORTHAND`], a host name, or `[USER@]HOST[:PORT]`.
    host: String,
}

/// Parses and concatenates the lists, expanding ranges.
pub(super) fn parse(lists: &[String]) -> Result<Vec<HostListItem>, HostError> {
    let mut items = Vec::new();
    for list in lists {
        parse_into(list, &mut items)?;
    }
    Ok(items)
}

/// Returns the items of `lists` whose hosts are not in `exclusions`, whatever their slots, users and ports.
pub(super) fn subtract(lists: &[String], exclusions: &[String]) -> Result<Vec<String>, HostError> {
    let host_name = |item: &HostListItem| {
        Destination::parse(&item.host).map_or_else(|_| item.host.clone(), |destination| destination.host)
    };
    let excluded: HashSet<String> = parse(exclusions)?.iter().map(host_name).collect();
    let mut remaining = Vec::new();
    // One list at a time, because repeated lines do not count toward the limit.
    for list in lists.chunks(1) {
        for item in parse(list)?.into_iter().filter(|item| !excluded.contains(&host_name(item))) {
            remaining.push(item.slots.map_or_else(|| item.host.clone(), |slots| format!("{slots}/{}", item.host)));
        }
    }
    Ok(remaining)
}

/// Checks the syntax of one list.
pub(super) fn validate(list: &str) -> Result<(), HostListError> {
    parse_into(list, &mut Vec::new())
}

fn parse_into(list: &str, items: &mut Vec<HostListItem>) -> Result<(), HostListError> {
    for item in ranges::split(list).map(|item| item.trim_matches(' ')) {
        if item.is_empty() {
            return Err(HostListError::EmptyName { list: shorten(list) });
        }
        let HostListItem { slots, host } = parse_item(item)?;
        let expanded_hosts = ranges::expand(&host, MAX_HOSTS)
            .map_err(|source| HostListError::InvalidRange { item: shorten(item), source })?;
        items.extend(expanded_hosts.into_iter().map(|host| HostListItem { slots, host }));
        if items.len() > MAX_HOSTS {
            return Err(HostListError::TooMany);
        }
    }
    Ok(())
}

fn parse_item(item: &str) -> Result<HostListItem, HostListError> {
    let item_text = || shorten(item);
    let (slots, host) = match item.split_once('/') {
        Some((digits, host)) if digits.bytes().all(|digit| digit.is_ascii_digit()) => {
            let slots = digits.parse().ok().filter(|slots| (1..=MAX_SLOTS).contains(slots));
            (Some(slots.ok_or_else(|| HostListError::InvalidSlots { item: item_text() })?), host)
        }
        _ => (None, item),
    };
    let error = if host.is_empty() {
        DestinationError::Empty { text: item_text(), part: "host" }
    } else if host.starts_with('-') {
        DestinationError::LeadingDash { text: item_text() }
    } else if host.chars().any(char::is_control) {
        DestinationError::Character { text: item_text(), what: "a control character" }
    } else {
        return Ok(HostListItem { slots, host: host.to_owned() });
    };
    Err(error.into())
}

/// Resolves list items to hosts, in order.
///
/// The name of a pool (a group of Slurm nodes or Kubernetes pods in the cluster file) expands to all of the pool's
/// hosts. `jobs` is the value of `--jobs`, which sets the slot count of items that have none.
pub(super) fn resolve(
    items: &[HostListItem],
    file: Option<&ClusterFile>,
    jobs: Option<Jobs>,
) -> Result<Vec<Host>, HostError> {
    let mut hosts: Vec<Host> = Vec::new();
    let mut names = HashSet::new();
    for item in items {
        let pool_hosts: Vec<Host> = file.into_iter().flat_map(|file| file.cluster.pool(&item.host)).cloned().collect();
        if pool_hosts.len() > 1 {
            names.extend(pool_hosts.iter().map(|host| host.name.clone()));
            hosts.extend(pool_hosts.into_iter().map(|host| super::with_slots(host, item.slots, jobs)));
            continue;
        }
        let host = resolve_host(&item.host, file)?;
        if !names.insert(host.name.clone()) {
            let name = shorten(&host.name);
            let list_item = if name == LOCAL_NAME { LOCAL_HOST_SHORTHAND } else { &name }.to_owned();
            return Err(HostListError::Duplicate { name, list_item }.into());
        }
        hosts.push(super::with_slots(host, item.slots, jobs));
    }
    Ok(hosts)
}

fn resolve_host(text: &str, file: Option<&ClusterFile>) -> Result<Host, HostError> {
    let find_in_file = |name: &str| file.and_then(|file| file.cluster.find_host(name));
    if text == LOCAL_HOST_SHORTHAND {
        let configured_host = find_in_file(LOCAL_NAME).filter(|host| host.reach == ConnectionMethod::Local);
        return Ok(configured_host.cloned().unwrap_or_else(|| Host::new(LOCAL_NAME, ConnectionMethod::Local)));
    }
    if let Some(configured_host) = find_in_file(text) {
        return Ok(configured_host.clone());
    }
    let destination = Destination::parse(text);
    if let (Ok(destination), Some(file)) = (&destination, file)
        && let Some(configured_host) = find_in_file(&destination.host)
    {
        return with_user_and_port(configured_host.clone(), destination, file);
    }
    // With an explicit `--cluster`, the list may contain only hosts from that file.
    if let Some(file) = file.filter(|file| file.origin == ClusterFileOrigin::Argument) {
        return Err(unknown_host_error(destination.as_ref().map_or(text, |destination| &destination.host), file));
    }
    let destination = destination.map_err(HostListError::from)?;
    Ok(Host::new(destination.to_string(), ConnectionMethod::from(destination)))
}

/// Overrides the user and port of a host from the cluster file with those in `destination`.
fn with_user_and_port(
    mut configured_host: Host,
    destination: &Destination,
    file: &ClusterFile,
) -> Result<Host, HostError> {
    let ConnectionMethod::Ssh { user, port, .. } = &mut configured_host.reach else {
        return Err(HostError::NotSsh { name: shorten(&destination.host), file: file.display_path.clone() });
    };
    *user = destination.user.clone().or(user.take());
    *port = destination.port.or(*port);
    Ok(configured_host)
}

fn unknown_host_error(name: &str, file: &ClusterFile) -> HostError {
    let hint = match closest_match(name, file.cluster.names()) {
        Some(suggestion) => format!("did you mean '{}'?", shorten(suggestion)),
        None => {
            let names: Vec<_> = file.cluster.names().take(MAX_NAMES_IN_HINT).map(shorten).collect();
            let ellipsis = if file.cluster.hosts.len() > MAX_NAMES_IN_HINT { ", …" } else { "" };
            format!("available hosts are {}{ellipsis}", names.join(", "))
        }
    };
    HostError::NotInFile { name: shorten(name), file: file.display_path.clone(), hint }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_list(list: &str) -> Vec<(Option<u32>, String)> {
        parse(&[list.to_owned()]).expect(list).into_iter().map(|item| (item.slots, item.host)).collect()
    }

    #[test]
    fn parses_hosts_with_optional_slots() {
        let expected = [(None, "a"), (Some(4), "ann@b:22"), (Some(2), ":"), (None, "[::1]:22")];
        assert_eq!(parse_list("a, 4/ann@b:22,2/:,[::1]:22"), expected.map(|(slots, host)| (slots, host.to_owned())));
        assert_eq!(parse_list("lab/a"), [(None, "lab/a".to_owned())]);
    }

    #[test]
    fn multiple_lists_are_concatenated() {
        assert_eq!(parse(&["a,b".to_owned(), "c".to_owned()]).expect("the lists are valid").len(), 3);
    }

    #[test]
    fn errors_explain_expected_syntax() {
        let error_message =
            |list: &str| format!("error: {}", parse(&[list.to_owned()]).expect_err("the list is invalid"));
        insta::assert_snapshot!(error_message("a,,b"), @"error: --hosts 'a,,b' contains an empty host name (hint: use HOST, USER@HOST:PORT, or ':' for the local machine)");
        insta::assert_snapshot!(error_message(""), @"error: --hosts '' contains an empty host name (hint: use HOST, USER@HOST:PORT, or ':' for the local machine)");
        insta::assert_snapshot!(error_message("0/a"), @"error: --hosts: '0/a' has an invalid number of slots (hint: use SLOTS/HOST with SLOTS from 1 to 4096)");
        insta::assert_snapshot!(error_message("4/"), @"error: --hosts: '4/' is missing the host (hint: use [USER@]HOST[:PORT])");
        insta::assert_snapshot!(error_message("/a"), @"error: --hosts: '/a' has an invalid number of slots (hint: use SLOTS/HOST with SLOTS from 1 to 4096)");
        insta::assert_snapshot!(error_message("a,-oProxyCommand=x"), @"error: --hosts: '-oProxyCommand=x' starts with '-', which ssh would parse as an option");
        insta::assert_snapshot!(error_message("a\x1b"), @r"error: --hosts: 'a\u{1b}' contains a control character (hint: use USER@HOST:PORT or an alias from your ssh config)");
        insta::assert_snapshot!(error_message(&"a,".repeat(10_001)), @"error: --hosts lists more than 10000 hosts");
    }

    proptest! {
        #[test]
        fn parsed_hosts_are_never_empty_or_option_like(lists in proptest::collection::vec("[-0-9a/@:,\\[\\] ]{0,20}|.*", 0..4)) {
            for item in parse(&lists).unwrap_or_default() {
                prop_assert!(!item.host.is_empty() && !item.host.starts_with('-'));
            }
        }
    }
}
