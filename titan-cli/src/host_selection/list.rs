//! `-S, --hosts LIST`: commas between `[SLOTS/][USER@]HOST[:PORT]`, and `:` for this machine. A HOST is an entry of the cluster file, or else
//! a destination for ssh. It may contain [`ranges`].

use std::collections::HashSet;

use titan_config::cluster::destination::{Destination, DestinationError};
use titan_config::cluster::slots::{Jobs, MOST_SLOTS};
use titan_config::cluster::{Host, LOCAL_NAME, Reach};
use titan_config::ranges;
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_engine::batch::Origin;

use super::file::ClusterFile;
use crate::exit::{self, Failure};

/// Text that stands for this machine.
pub(crate) const THIS_MACHINE: &str = ":";
/// Most hosts that can be given; a longer list is a mistake.
pub(crate) const MOST_HOSTS: usize = 10_000;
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

fn wrong(problem: &str) -> Failure {
    Failure::plain(exit::USAGE, format!("--hosts{problem}"))
}

fn no_destination(error: &DestinationError) -> Failure {
    wrong(&format!(": {error}"))
}

/// Parses all lists into hosts, in order.
pub(super) fn parse(lists: &[String]) -> Result<Vec<Listed>, Failure> {
    let mut hosts = Vec::new();
    lists.iter().try_for_each(|list| append(list, &mut hosts)).map_err(|problem| wrong(&problem))?;
    Ok(hosts)
}

/// Checks one list. The error follows the name of the option or file.
pub(super) fn check(list: &str) -> Result<(), String> {
    append(list, &mut Vec::new())
}

fn append(list: &str, hosts: &mut Vec<Listed>) -> Result<(), String> {
    for item in ranges::split(list).map(|item| item.trim_matches(' ')) {
        if item.is_empty() {
            let hint = "(hint: use HOST, USER@HOST:PORT, or ':' for the local machine)";
            return Err(format!(" '{}' contains an empty host name {hint}", shorten(list)));
        }
        let Listed { slots, host } = parse_host(item)?;
        let expanded =
            ranges::expand(&host, MOST_HOSTS).map_err(|problem| format!(": '{}' {problem}", shorten(item)))?;
        hosts.extend(expanded.into_iter().map(|host| Listed { slots, host }));
        if hosts.len() > MOST_HOSTS {
            return Err(format!(" lists more than {MOST_HOSTS} hosts"));
        }
    }
    Ok(())
}

fn parse_host(item: &str) -> Result<Listed, String> {
    let text = || shorten(item);
    let (slots, host) = match item.split_once('/') {
        Some((digits, host)) if digits.bytes().all(|digit| digit.is_ascii_digit()) => {
            let slots = digits.parse().ok().filter(|slots| (1..=MOST_SLOTS).contains(slots));
            let hint = format!("(hint: use SLOTS/HOST with SLOTS from 1 to {MOST_SLOTS})");
            (Some(slots.ok_or_else(|| format!(": '{}' has an invalid number of slots {hint}", text()))?), host)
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
    Err(format!(": {error}"))
}

/// Returns the hosts of a list, in its order.
pub(super) fn choose(list: &[Listed], file: Option<&ClusterFile>, jobs: Option<Jobs>) -> Result<Vec<Host>, Failure> {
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
            let short = if name == LOCAL_NAME { THIS_MACHINE } else { &name };
            return Err(wrong(&format!(
                " lists '{name}' twice (hint: to run N concurrent tasks on this host, use N/{short})"
            )));
        }
        hosts.push(super::with_slots(host, written.slots, jobs));
    }
    Ok(hosts)
}

fn meant(text: &str, file: Option<&ClusterFile>) -> Result<Host, Failure> {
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
    let destination = destination.map_err(|error| no_destination(&error))?;
    Ok(Host::new(destination.to_string(), Reach::from(destination)))
}

/// Returns the file's entry, with the user and the port that were written in the list.
fn with_login(mut entry: Host, destination: &Destination, file: &ClusterFile) -> Result<Host, Failure> {
    let Reach::Ssh { user, port, .. } = &mut entry.reach else {
        let name = shorten(&destination.host);
        let problem = format!("'{name}' in {} is not an SSH host (hint: remove the user and port)", file.shown);
        return Err(Failure::plain(exit::USAGE, problem));
    };
    *user = destination.user.clone().or(user.take());
    *port = destination.port.or(*port);
    Ok(entry)
}

fn unknown(name: &str, file: &ClusterFile) -> Failure {
    let hint = match nearest(name, file.cluster.names()) {
        Some(near) => format!("did you mean '{}'?", shorten(near)),
        None => {
            let told: Vec<_> = file.cluster.names().take(NAMES_TOLD).map(shorten).collect();
            let more = if file.cluster.hosts.len() > NAMES_TOLD { ", …" } else { "" };
            format!("available hosts are {}{more}", told.join(", "))
        }
    };
    Failure::plain(exit::USAGE, format!("no host '{}' in {} (hint: {hint})", shorten(name), file.shown))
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
        let say = |list: &str| parse(&[list.to_owned()]).expect_err("refused").message.expect("it says why");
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
