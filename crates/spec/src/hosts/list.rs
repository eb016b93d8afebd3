//! `-S, --hosts LIST`: commas between `[SLOTS/][USER@]HOST[:PORT]`, and `:` for this machine. A HOST is an entry of the cluster file, or else
//! a destination for ssh. It may contain [`ranges`].

use std::collections::HashSet;

use titan_config::cluster::destination::{Destination, DestinationError};
use titan_config::cluster::slots::{Jobs, MOST_SLOTS};
use titan_config::cluster::{Host, LOCAL_NAME, Reach};
use titan_config::ranges;
use titan_config::suggest::nearest;
use titan_config::text::shorten;

use super::file::ClusterFile;
use super::{HostError, ListError};
use crate::batch::Origin;

/// Text that stands for this machine.
pub const THIS_MACHINE: &str = ":";
/// Most hosts that can be given; a longer list is a mistake.
pub const MOST_HOSTS: usize = 10_000;
/// Number of host names that a message lists when none is near the one that was asked for.
const NAMES_TOLD: usize = 8;

/// One host of a list.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Listed {
    /// Number before the slash, from 1 on.
    slots: Option<u32>,
    /// The rest: [`THIS_MACHINE`], a name, or `[USER@]HOST[:PORT]`.
    host: String,
}

/// Parses all lists into hosts, in order.
pub(super) fn parse(lists: &[String]) -> Result<Vec<Listed>, HostError> {
    let mut hosts = Vec::new();
    lists.iter().try_for_each(|list| append(list, &mut hosts))?;
    Ok(hosts)
}

/// Checks one list.
pub(super) fn check(list: &str) -> Result<(), ListError> {
    append(list, &mut Vec::new())
}

fn append(list: &str, hosts: &mut Vec<Listed>) -> Result<(), ListError> {
    for item in ranges::split(list).map(|item| item.trim_matches(' ')) {
        if item.is_empty() {
            return Err(ListError::EmptyName { list: shorten(list) });
        }
        let Listed { slots, host } = parse_host(item)?;
        let expanded =
            ranges::expand(&host, MOST_HOSTS).map_err(|source| ListError::Range { item: shorten(item), source })?;
        hosts.extend(expanded.into_iter().map(|host| Listed { slots, host }));
        if hosts.len() > MOST_HOSTS {
            return Err(ListError::TooMany);
        }
    }
    Ok(())
}

fn parse_host(item: &str) -> Result<Listed, ListError> {
    let text = || shorten(item);
    let (slots, host) = match item.split_once('/') {
        Some((digits, host)) if digits.bytes().all(|digit| digit.is_ascii_digit()) => {
            let slots = digits.parse().ok().filter(|slots| (1..=MOST_SLOTS).contains(slots));
            (Some(slots.ok_or_else(|| ListError::Slots { item: text() })?), host)
        }
        _ => (None, item),
    };
    let error = if host.is_empty() {
        DestinationError::Empty { text: text(), part: "host" }
    } else if host.starts_with('-') {
        DestinationError::LeadingDash { text: text() }
    } else if host.chars().any(char::is_control) {
        DestinationError::Character { text: text(), what: "a control character" }
    } else {
        return Ok(Listed { slots, host: host.to_owned() });
    };
    Err(error.into())
}

/// Returns the hosts of a list, in its order.
pub(super) fn choose(list: &[Listed], file: Option<&ClusterFile>, jobs: Option<Jobs>) -> Result<Vec<Host>, HostError> {
    let mut hosts: Vec<Host> = Vec::new();
    let mut names = HashSet::new();
    for written in list {
        let pool: Vec<Host> = file.into_iter().flat_map(|file| file.cluster.pool(&written.host)).cloned().collect();
        if pool.len() > 1 {
            names.extend(pool.iter().map(|host| host.name.clone()));
            hosts.extend(pool.into_iter().map(|host| super::with_slots(host, written.slots, jobs)));
            continue;
        }
        let host = meant(&written.host, file)?;
        if !names.insert(host.name.clone()) {
            let name = shorten(&host.name);
            let short = if name == LOCAL_NAME { THIS_MACHINE } else { &name }.to_owned();
            return Err(ListError::Duplicate { name, short }.into());
        }
        hosts.push(super::with_slots(host, written.slots, jobs));
    }
    Ok(hosts)
}

fn meant(text: &str, file: Option<&ClusterFile>) -> Result<Host, HostError> {
    let entry = |name: &str| file.and_then(|file| file.cluster.find_host(name));
    if text == THIS_MACHINE {
        let entry = entry(LOCAL_NAME).filter(|host| host.reach == Reach::Local);
        return Ok(entry.cloned().unwrap_or_else(|| Host::new(LOCAL_NAME, Reach::Local)));
    }
    if let Some(entry) = entry(text) {
        return Ok(entry.clone());
    }
    let destination = Destination::parse(text);
    if let (Ok(destination), Some(file)) = (&destination, file)
        && let Some(entry) = entry(&destination.host)
    {
        return with_login(entry.clone(), destination, file);
    }
    // Hosts beside a file that was named are names from it.
    if let Some(file) = file.filter(|file| file.origin == Origin::Argument) {
        return Err(unknown(destination.as_ref().map_or(text, |destination| &destination.host), file));
    }
    let destination = destination.map_err(ListError::from)?;
    Ok(Host::new(destination.to_string(), Reach::from(destination)))
}

/// Returns the file's entry, with the user and the port that were written in the list.
fn with_login(mut entry: Host, destination: &Destination, file: &ClusterFile) -> Result<Host, HostError> {
    let Reach::Ssh { user, port, .. } = &mut entry.reach else {
        return Err(HostError::NotSsh { name: shorten(&destination.host), file: file.shown.clone() });
    };
    *user = destination.user.clone().or(user.take());
    *port = destination.port.or(*port);
    Ok(entry)
}

fn unknown(name: &str, file: &ClusterFile) -> HostError {
    let hint = match nearest(name, file.cluster.names()) {
        Some(near) => format!("did you mean '{}'?", shorten(near)),
        None => {
            let told: Vec<_> = file.cluster.names().take(NAMES_TOLD).map(shorten).collect();
            let more = if file.cluster.hosts.len() > NAMES_TOLD { ", …" } else { "" };
            format!("available hosts are {}{more}", told.join(", "))
        }
    };
    HostError::NotInFile { name: shorten(name), file: file.shown.clone(), hint }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn hosts(list: &str) -> Vec<(Option<u32>, String)> {
        parse(&[list.to_owned()]).expect(list).into_iter().map(|host| (host.slots, host.host)).collect()
    }

    #[test]
    fn a_list_is_hosts_with_or_without_slots() {
        let expected = [(None, "a"), (Some(4), "ann@b:22"), (Some(2), ":"), (None, "[::1]:22")];
        assert_eq!(hosts("a, 4/ann@b:22,2/:,[::1]:22"), expected.map(|(slots, host)| (slots, host.to_owned())));
        assert_eq!(hosts("lab/a"), [(None, "lab/a".to_owned())]);
    }

    #[test]
    fn lists_add_up() {
        assert_eq!(parse(&["a,b".to_owned(), "c".to_owned()]).expect("a list").len(), 3);
    }

    #[test]
    fn a_refusal_says_what_to_write() {
        let say = |list: &str| format!("error: {}", parse(&[list.to_owned()]).expect_err("refused"));
        insta::assert_snapshot!(say("a,,b"), @"error: --hosts 'a,,b' contains an empty host name (hint: use HOST, USER@HOST:PORT, or ':' for the local machine)");
        insta::assert_snapshot!(say(""), @"error: --hosts '' contains an empty host name (hint: use HOST, USER@HOST:PORT, or ':' for the local machine)");
        insta::assert_snapshot!(say("0/a"), @"error: --hosts: '0/a' has an invalid number of slots (hint: use SLOTS/HOST with SLOTS from 1 to 4096)");
        insta::assert_snapshot!(say("4/"), @"error: --hosts: '4/' is missing the host (hint: use [USER@]HOST[:PORT])");
        insta::assert_snapshot!(say("/a"), @"error: --hosts: '/a' has an invalid number of slots (hint: use SLOTS/HOST with SLOTS from 1 to 4096)");
        insta::assert_snapshot!(say("a,-oProxyCommand=x"), @"error: --hosts: '-oProxyCommand=x' starts with '-', which ssh would parse as an option");
        insta::assert_snapshot!(say("a\x1b"), @r"error: --hosts: 'a\u{1b}' contains a control character (hint: use USER@HOST:PORT or an alias from your ssh config)");
        insta::assert_snapshot!(say(&"a,".repeat(10_001)), @"error: --hosts lists more than 10000 hosts");
    }

    proptest! {
        #[test]
        fn any_list_gets_an_answer(lists in proptest::collection::vec("[-0-9a/@:,\\[\\] ]{0,20}|.*", 0..4)) {
            for host in parse(&lists).unwrap_or_default() {
                prop_assert!(!host.host.is_empty() && !host.host.starts_with('-'));
            }
        }
    }
}
