//! Hands a batch over: starts a deputy on each host, chooses those that keep the record, and gives them what the batch needs.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use titan_manager::HostId;
use titan_manager::journal::{Aside, Entry, Traffic};
use titan_proto::id::{AttemptId, TaskId};
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

use super::given::{PARTS, Source, give};
use super::home::{Away, ask, connect, look_around, name_of};
use super::identity::Authority;
use super::place::{Appointment, Seat};
use super::words::{Call, Opened, receive, send};
use crate::launch::{Launching, Link};
use crate::state::dir::BatchDir;
use crate::state::journal::Journal;
use crate::state::{make_folders, now_ms};
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::text::{counted, printable};
use titan_config::units::human_size;

/// Number of members where that many hosts reach each other.
const USUAL_MEMBERS: usize = 3;

/// Folder for what is handed over in another form.
const HANDED: &str = "handed";
/// Id under which hosts are asked whom they reach.
const SURVEY: &str = "survey";

/// Choice of the hosts that keep the record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Members {
    /// Three if that many reach each other, otherwise one.
    #[default]
    Usual,
    /// That many.
    Count(usize),
    /// The hosts of these names.
    Named(Vec<String>),
}

/// Things that deputies need beside the batch itself.
#[derive(Debug, Default)]
pub(crate) struct Handed {
    /// Files that tasks are given, by their paths on this machine.
    pub(crate) files: BTreeSet<PathBuf>,
    /// Tasks whose results are here, and are delivered here.
    pub(crate) untold: Vec<TaskId>,
    /// Names of all hosts that the batch has ever had.
    pub(crate) hosts: Arc<[String]>,
}

/// A host that has a deputy now.
struct Opening {
    host: Host,
    link: Link,
    opened: Opened,
}

/// Something that a person wants to hear meanwhile.
pub type Tell<'t> = &'t mut dyn FnMut(&str);

/// Hands a batch over to deputies on its hosts. No other titan works on it.
pub(crate) async fn hand_over(
    cluster: &Cluster,
    directory: &BatchDir,
    handed: Handed,
    wanted: &Members,
    tell: Tell<'_>,
) -> Result<Away, Error> {
    let mut launching = Launching::new(cluster, directory.id().as_str(), Some(&directory.temporaries()))?;
    launching.locale = crate::launch::Locale::of_commands(cluster);
    let launching = Arc::new(launching);
    let mut openings = open(cluster, &launching, directory.secret(), tell).await?;
    let away = appoint(&mut openings, cluster, directory, handed, wanted, tell).await;
    if away.is_err() {
        dismiss(&mut openings).await;
    }
    away
}

async fn dismiss(openings: &mut [Opening]) {
    for opening in openings {
        let _ = ask::<()>(&mut opening.link, &Call::Leave).await;
    }
}

/// Answer to the question who would run a batch that is left to its hosts.
#[derive(Debug)]
pub struct Survey {
    /// Each host, with the others that it can't reach.
    pub apart: Vec<(String, Vec<String>)>,
    /// Hosts that would keep the record.
    pub members: Vec<String>,
}

/// Finds out which hosts reach each other. Nothing stays there.
pub async fn survey(cluster: &Cluster, tell: Tell<'_>) -> Result<Survey, Error> {
    let launching = Arc::new(look_around(cluster)?);
    let secret = RandomState::new().hash_one(0);
    let mut openings = open(cluster, &launching, secret, tell).await?;
    let reached = async {
        let appointments = appointments(&openings, SURVEY)?;
        reached(&mut openings, &appointments).await
    }
    .await;
    dismiss(&mut openings).await;
    let reached = reached?;
    let names: Vec<&str> = openings.iter().map(|opening| &opening.host.name[..]).collect();
    let members = choose(&reached, &Members::Usual, &names)?;
    tell_reach(&openings, &members, &reached, tell);
    let name = |seat: u16| names[usize::from(seat) - 1].to_owned();
    let lacking =
        |reached: &BTreeSet<u16>| (1..=names.len() as u16).filter(|seat| !reached.contains(seat)).map(name).collect();
    Ok(Survey {
        apart: names.iter().zip(&reached).map(|(host, reached)| ((*host).to_owned(), lacking(reached))).collect(),
        members: members.into_iter().map(name).collect(),
    })
}

/// Starts a deputy on each host.
async fn open(
    cluster: &Cluster,
    launching: &Arc<Launching>,
    secret: u64,
    tell: Tell<'_>,
) -> Result<Vec<Opening>, Error> {
    let mut starts = JoinSet::new();
    let ports = cluster.scheduler.ports;
    for (place, host) in cluster.hosts.iter().filter(|host| stays(host)).cloned().enumerate() {
        let launching = Arc::clone(launching);
        starts.spawn(async move {
            let opened = async {
                let mut link = connect(&launching, &host, &name_of(secret, &host.name)).await.map_err(|error| {
                    let hint = error.hint.map(|hint| format!(" ({hint})")).unwrap_or_default();
                    format!("{}{hint}", error.reason)
                })?;
                let opened = ask::<Opened>(&mut link, &Call::Open { ports }).await?;
                Ok::<_, String>((link, opened))
            };
            (place, opened.await.map(|(link, opened)| (host.clone(), link, opened)).map_err(|error| (host.name, error)))
        });
    }
    let mut started = starts.join_all().await;
    started.sort_by_key(|(place, _)| *place);
    let mut openings = Vec::new();
    for (_, started) in started {
        match started {
            Ok((host, link, opened)) => openings.push(Opening { host, link, opened }),
            Err((host, problem)) => tell(&format!("{}: {problem}", printable(&host))),
        }
    }
    match openings.is_empty() {
        false => Ok(openings),
        true => Err(Error::of_hosts("no usable workers: no host can run the detached batch")
            .with_remedy("for details, run: titan hosts")),
    }
}

/// True if a host may go on with a batch without this machine. What an engine lends ends with its connection.
pub fn stays(host: &Host) -> bool {
    !matches!(host.reach, Reach::Local | Reach::Slurm(_))
}

async fn appoint(
    openings: &mut [Opening],
    cluster: &Cluster,
    directory: &BatchDir,
    handed: Handed,
    wanted: &Members,
    tell: Tell<'_>,
) -> Result<Away, Error> {
    let mut appointments = appointments(openings, directory.id().as_str())?;
    let reached = reached(openings, &appointments).await?;
    let members = choose(&reached, wanted, &openings.iter().map(|opening| &opening.host.name[..]).collect::<Vec<_>>())?;
    tell_reach(openings, &members, &reached, tell);
    for (opening, appointment) in openings.iter_mut().zip(&mut appointments) {
        appointment.members.clone_from(&members);
        let call = Call::Appoint(Box::new(appointment.clone()));
        ask::<()>(&mut opening.link, &call).await.map_err(|problem| cannot(&opening.host, problem))?;
    }
    let is_member = |place: usize| members.contains(&(place as u16 + 1));
    let (first, hosts) = (&mut openings[usize::from(members[0]) - 1], Arc::clone(&handed.hosts));
    let given = bring(first, directory, handed, tell).await.map_err(|error| cannot(&first.host, error))?;
    let given = (first.host.name.clone(), given);
    // The first has what the others fetch.
    for &member in &members {
        let opening = &mut openings[usize::from(member) - 1];
        ask::<()>(&mut opening.link, &Call::Begin).await.map_err(|problem| cannot(&opening.host, problem))?;
    }
    let mut away = Away {
        members: Vec::new(),
        others: Vec::new(),
        ssh: cluster.ssh.clone(),
        secret: directory.secret(),
        adopted: None,
    };
    for (place, opening) in openings.iter().enumerate() {
        let list = if is_member(place) { &mut away.members } else { &mut away.others };
        list.push(opening.host.clone());
    }
    let agents = openings.iter().map(|Opening { host, link, .. }| (&host.name, link.story.sent_bytes.unwrap_or(0)));
    note_sent(directory, &hosts, agents.chain([(&given.0, given.1)]));
    away.write(directory.path())?;
    Ok(away)
}

/// Notes how many bytes went to which host, for reports.
fn note_sent<'s>(directory: &BatchDir, hosts: &[String], sent: impl Iterator<Item = (&'s String, u64)>) {
    let at_ms = now_ms();
    let entry = |(name, sent_bytes): (&String, u64)| {
        let host = HostId(hosts.iter().position(|host| host == name)? as u32);
        let traffic = Traffic { sent_bytes, received_bytes: 0 };
        (sent_bytes > 0).then_some(Entry::Aside { aside: Aside::Moved { host, traffic }, at_ms })
    };
    directory.journal().note(sent.filter_map(entry), None);
}

fn cannot(host: &Host, problem: impl std::fmt::Display) -> Error {
    Error::here(format!("{}: {problem}", printable(&host.name)))
}

/// Introduces the deputies to each other, and returns for each those that it reaches.
async fn reached(openings: &mut [Opening], appointments: &[Appointment]) -> Result<Vec<BTreeSet<u16>>, Error> {
    for (opening, appointment) in openings.iter_mut().zip(appointments) {
        let call = Call::Appoint(Box::new(appointment.clone()));
        ask::<()>(&mut opening.link, &call).await.map_err(|problem| cannot(&opening.host, problem))?;
    }
    let mut reached = Vec::new();
    for opening in openings {
        let seats = ask::<Vec<u16>>(&mut opening.link, &Call::Look).await;
        reached.push(seats.map_err(|problem| cannot(&opening.host, problem))?.into_iter().collect());
    }
    Ok(reached)
}

/// Gives each deputy its certificate, and the addresses of all.
fn appointments(openings: &[Opening], batch: &str) -> io::Result<Vec<Appointment>> {
    let authority = Authority::new()?;
    let issued = (1..=openings.len() as u16).map(|seat| authority.issue(seat)).collect::<io::Result<Vec<_>>>()?;
    let seat = |(opening, issued): (&Opening, &super::identity::Issued)| Seat {
        host: opening.host.name.clone(),
        addresses: opening.opened.addresses.iter().map(|ip| SocketAddr::new(*ip, opening.opened.port)).collect(),
        certificate: issued.certificate.clone(),
    };
    let seats: Vec<Seat> = openings.iter().zip(&issued).map(seat).collect();
    let appointment = |(issued, seat): (super::identity::Issued, u16)| Appointment {
        batch: batch.to_owned(),
        seat,
        seats: seats.clone(),
        members: Vec::new(),
        authority: authority.certificate.clone(),
        key: issued.key,
    };
    Ok(issued.into_iter().zip(1..).map(appointment).collect())
}

/// Chooses the deputies that keep the record. They have to reach each other; those that reach most others come first.
fn choose(reached: &[BTreeSet<u16>], wanted: &Members, names: &[&str]) -> Result<Vec<u16>, Error> {
    let both = |one: u16, other: u16| {
        reached[usize::from(one) - 1].contains(&other) && reached[usize::from(other) - 1].contains(&one)
    };
    let mut seats: Vec<u16> = (1..=reached.len() as u16).collect();
    seats.sort_by_key(|seat| std::cmp::Reverse(reached[usize::from(*seat) - 1].len()));
    let together = |most: usize| {
        let from = |first: usize| {
            let mut group: Vec<u16> = Vec::new();
            for &seat in seats[first..].iter().chain(&seats[..first]) {
                if group.len() < most && group.iter().all(|other| both(seat, *other)) {
                    group.push(seat);
                }
            }
            group
        };
        (0..seats.len()).map(from).rev().max_by_key(Vec::len).unwrap_or_default()
    };
    match wanted {
        Members::Usual => {
            let group = together(USUAL_MEMBERS);
            // Two are worse than one: each of them would have to be there.
            Ok(if group.len() < USUAL_MEMBERS { group[..1].to_vec() } else { group })
        }
        Members::Count(count) => {
            let group = together(*count);
            match group.len() == *count {
                true => Ok(group),
                false => Err(Error::asked(format!(
                    "cannot start {count} manager replicas: the largest group of hosts that can all reach each other \
                     has only {}",
                    counted(group.len() as u64, "host")
                ))
                .with_remedy(
                    "lower --managers, or set [scheduler] ports in the cluster file to ports that the firewalls allow",
                )),
            }
        }
        Members::Named(wanted) => {
            let seat = |name: &String| match names.iter().position(|host| host == name) {
                Some(place) => Ok(place as u16 + 1),
                None => Err(Error::asked(format!(
                    "cannot run a manager replica on '{}': the host is down or not part of the batch",
                    printable(name)
                ))),
            };
            let group = wanted.iter().map(seat).collect::<Result<Vec<_>, _>>()?;
            let apart = group
                .iter()
                .flat_map(|one| group.iter().map(move |other| (*one, *other)))
                .find(|(one, other)| !both(*one, *other));
            match apart {
                None => Ok(group),
                Some((one, other)) => {
                    let name = |seat: u16| printable(names[usize::from(seat) - 1]);
                    Err(Error::asked(format!("{} and {} cannot connect to each other", name(one), name(other)))
                        .with_remedy("set [scheduler] ports in the cluster file to ports that the firewalls allow"))
                }
            }
        }
    }
}

/// Tells which hosts the members can't reach, and what one member alone means.
fn tell_reach(openings: &[Opening], members: &[u16], reached: &[BTreeSet<u16>], tell: Tell<'_>) {
    for (place, opening) in openings.iter().enumerate() {
        let seat = place as u16 + 1;
        let lacks = members.iter().filter(|member| !reached[usize::from(**member) - 1].contains(&seat)).count();
        if lacks > 0 {
            tell(&format!(
                "{} runs no tasks until the manager replicas can connect to it (if a firewall blocks them, set \
                 [scheduler] ports to an open port)",
                printable(&opening.host.name)
            ));
        }
    }
    if members.len() == 1 && openings.len() > 1 {
        let name = printable(&openings[usize::from(members[0]) - 1].host.name);
        tell(&format!(
            "{name} is the only manager replica: there is no failover, so the batch pauses whenever that host is down"
        ));
    }
}

/// Brings what the batch needs to the first member. Returns how many bytes that are.
async fn bring(opening: &mut Opening, directory: &BatchDir, handed: Handed, tell: Tell<'_>) -> io::Result<u64> {
    let (journal, ended) = journal_for_others(directory, &handed.untold)?;
    let own = [directory.path().join("specification"), journal, directory.path().join("stdin")];
    let own = own.into_iter().filter(|path| path.exists()).map(|path| {
        let place = PathBuf::from(path.file_name().unwrap_or_default());
        Source::at(path, &place)
    });
    let parts = directory.spool().parts(|attempt| ended.contains(&attempt), &directory.path().join(HANDED))?;
    let parts = parts.into_iter().map(|path| {
        let place = Path::new(PARTS).join(path.file_name().unwrap_or_default());
        Source::at(path, &place)
    });
    let own = own.chain(parts);
    let others = Path::new(titan_config::paths::FILES_OF_OTHERS);
    let given = handed.files.iter().map(|path| Source::named(path, others)).collect::<io::Result<Vec<_>>>()?;
    let sources: Vec<Source> =
        own.collect::<io::Result<Vec<_>>>()?.into_iter().chain(given.into_iter().flatten()).collect();
    let bytes: u64 = sources.iter().map(Source::bytes).sum();
    if bytes > TOLD_BYTES {
        tell(&format!("uploading files ({}) to {}", human_size(bytes), printable(&opening.host.name)));
    }
    let link = &mut opening.link;
    send(&mut *link.writer, &Call::Give).await?;
    give(&mut *link.writer, &sources, |_| ()).await?;
    link.writer.flush().await?;
    let _ = std::fs::remove_dir_all(directory.path().join(HANDED));
    receive::<Result<(), String>>(&mut *link.reader).await?.map_err(io::Error::other)?;
    Ok(bytes)
}

/// Makes a copy of the journal that doesn't ask for results that are delivered here. Returns the attempts too that have ended.
fn journal_for_others(directory: &BatchDir, untold: &[TaskId]) -> io::Result<(PathBuf, HashSet<AttemptId>)> {
    directory.journal().sync()?;
    let folder = directory.path().join(HANDED);
    make_folders(&folder)?;
    let path = folder.join("journal");
    std::fs::copy(directory.path().join("journal"), &path)?;
    let mut ended = HashSet::new();
    let journal = Journal::open(&folder, |entry, _| {
        if let Entry::Manager { record, .. } = entry {
            ended.extend(record.ended_attempt());
        }
    });
    let journal = journal.map_err(io::Error::other)?;
    journal.note_soon(untold.iter().map(|&task| Entry::Told { task }), None);
    journal.sync()?;
    Ok((path, ended))
}

/// Size of files from which on people are told that they are copied.
const TOLD_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(reached: &[&[u16]], wanted: &Members) -> Result<Vec<u16>, String> {
        let reached: Vec<_> = reached.iter().map(|seats| seats.iter().copied().collect()).collect();
        choose(&reached, wanted, &["a", "b", "c", "d"][..reached.len()]).map_err(|error| error.problem)
    }

    #[test]
    fn three_that_reach_each_other_keep_the_record_or_one() {
        let all = [1, 2, 3, 4];
        assert_eq!(chosen(&[&all, &all, &all, &all], &Members::Usual).unwrap(), [1, 2, 3]);
        assert_eq!(chosen(&[&[1, 3, 4], &[2], &[1, 3, 4], &[1, 3, 4]], &Members::Usual).unwrap(), [1, 3, 4]);
        assert_eq!(chosen(&[&[1, 2], &[1, 2]], &Members::Usual).unwrap(), [1]);
        assert_eq!(chosen(&[&[1], &[1, 2]], &Members::Count(1)).unwrap(), [2], "it reaches the other");
    }

    #[test]
    fn those_who_cannot_reach_each_other_are_refused_with_the_reason() {
        let one_way = [&[1, 2][..], &[2]];
        assert!(chosen(&one_way, &Members::Count(2)).unwrap_err().contains("each other has only 1 host"));
        let named = |names: &[&str]| Members::Named(names.iter().map(|name| (*name).to_owned()).collect());
        assert_eq!(chosen(&one_way, &named(&["a", "b"])).unwrap_err(), "a and b cannot connect to each other");
        assert!(chosen(&one_way, &named(&["x"])).unwrap_err().contains("cannot run a manager replica on 'x'"));
        assert_eq!(chosen(&one_way, &named(&["b"])).unwrap(), [2]);
    }

    #[test]
    fn ports_are_one_or_a_range() {
        assert_eq!(parse_ports("7000-7010"), Ok(Ports { first: 7000, last: 7010 }));
        assert_eq!(parse_ports("7000"), Ok(Ports { first: 7000, last: 7000 }));
        for wrong in ["", "0", "9-8", "x", "70000", "1-2-3"] {
            assert!(parse_ports(wrong).is_err(), "{wrong}");
        }
    }
}
