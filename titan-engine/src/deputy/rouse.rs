//! Starts the deputies of hosts that were off, while this member leads: by ssh, as far as this host can log in to others by itself.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_council::Member;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::calls::look;
use super::home::{Away, name_of, wake};
use super::minutes::Minutes;
use super::stay::Deputy;
use crate::launch::{Lasting, Locale};
use crate::state::specification::Specification;
use titan_config::cluster::{Host, Reach, SshOptions};

/// Time between two looks for the others.
const LOOK_SPAN: Duration = Duration::from_secs(10);
/// Longest wait between two logins at a host that may come back.
const LONGEST_WAIT: Duration = Duration::from_secs(600);
/// Wait after a login that was refused. Some hosts shut out who tries too often.
const REFUSED_WAIT: Duration = Duration::from_secs(3600);

/// A deputy that doesn't answer.
#[derive(Debug, Clone, Copy)]
struct Absence {
    wait: Duration,
    next: Instant,
}

/// Looks after the other deputies as long as this one stays.
pub(super) async fn rouse(deputy: Arc<Deputy>, minutes: Minutes, me: Member) {
    let (Ok(away), Some(post)) = (others(&deputy), deputy.post()) else { return };
    let mut standing = minutes.standing.clone();
    let mut absences: BTreeMap<String, Absence> = BTreeMap::new();
    while standing.wait_for(|now| now.leader.is_some_and(|leader| leader.member == me)).await.is_ok() {
        sleep(LOOK_SPAN).await;
        let reached = look(&deputy).await;
        if deputy.is_leaving() {
            return;
        }
        let is_here =
            |host: &str| reached.iter().any(|seat| post.appointment.seat(*seat).is_some_and(|it| it.host == host));
        absences.retain(|host, _| !is_here(host));
        let now = Instant::now();
        let mut due = Vec::new();
        for host in away.others.iter().filter(|host| !is_here(&host.name)) {
            let absence = absences.entry(host.name.clone()).or_insert(Absence { wait: LOOK_SPAN, next: now });
            if absence.next <= now {
                due.push(host.clone());
            }
        }
        for (host, lasting) in log_in(&away, due).await {
            let Some(absence) = absences.get_mut(&host) else { continue };
            absence.wait = match lasting {
                Some(Lasting::Permanent | Lasting::Stranger) => REFUSED_WAIT,
                _ => (absence.wait * 2).min(LONGEST_WAIT),
            };
            absence.next = Instant::now() + absence.wait;
        }
    }
}

/// Returns the batch's hosts that are reached by ssh, with the settings that are good here too.
fn others(deputy: &Deputy) -> io::Result<Away> {
    let specification = Specification::of_bytes(&deputy.place.origin()?.specification);
    let specification =
        specification.ok_or_else(|| io::Error::other("the batch was started by an incompatible version of Titan"))?;
    let mut cluster = specification.batch.cluster;
    cluster.hosts.retain(|host| matches!(host.reach, Reach::Ssh { .. }));
    // Keys, configuration and jump hosts are those of the machine that has begun the batch.
    let (user, port) = (cluster.ssh.user.clone(), cluster.ssh.port);
    let ssh = SshOptions { user, port, ..SshOptions::default() };
    Ok(Away { members: Vec::new(), others: cluster.hosts, ssh, secret: specification.secret, adopted: None })
}

/// Logs in to hosts, which starts their deputies. Returns for each whether that has failed, and for how long it may fail.
async fn log_in(away: &Away, hosts: Vec<Host>) -> Vec<(String, Option<Lasting>)> {
    if hosts.is_empty() {
        return Vec::new();
    }
    let Ok(mut launching) = away.launching() else { return Vec::new() };
    launching.locale = Locale::of_deputy();
    let launching = Arc::new(launching);
    let mut logins = JoinSet::new();
    for host in hosts {
        let (launching, name) = (Arc::clone(&launching), name_of(away.secret, &host.name));
        logins.spawn(async move {
            let woken = wake(&launching, &host, &name).await;
            (host.name, woken.err().map(|error| error.lasting))
        });
    }
    logins.join_all().await
}
