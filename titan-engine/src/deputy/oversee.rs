//! Starts the titan that runs the batch while this deputy leads, and ends it when another one does.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use titan_council::{Leader, Member};
use tokio::process::{ChildStdin, Command};
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;

use super::ACTS;
use super::minutes::Minutes;
use super::record::Record;
use super::stay::Deputy;
use super::words::{FromActing, ToActing, Told, receive, send};
use crate::driver::notification::Notification;
use crate::faults::lock;
use crate::launch::local::AGENT_WORD;

/// Time after which a titan that has ended by a fault is started again.
const RESTART_SPAN: Duration = Duration::from_secs(2);
/// Time for which a change of services may wait for a titan that runs the batch.
const CHANGE_SPAN: Duration = Duration::from_secs(60);
/// Bytes of records that are read at once.
const READ_BYTES: usize = 4 << 20;

/// Runs the batch whenever this member leads, until the batch is over.
pub(super) async fn oversee(deputy: Arc<Deputy>, minutes: Minutes, me: Member) {
    let mut standing = minutes.standing.clone();
    loop {
        let leads = |now: &super::minutes::Standing| now.leader.is_some_and(|leader| leader.member == me);
        let Ok(leader) = standing.wait_for(leads).await.map(|now| now.leader) else { return };
        let Some(leader) = leader else { continue };
        let lost = async {
            let mut standing = minutes.standing.clone();
            let _ = standing.wait_for(|now| now.leader != Some(leader)).await;
        };
        // Dropping the future kills the titan: it says nothing more to any agent.
        let ended = tokio::select! {
            ended = act(&deputy, &minutes, leader) => ended,
            () = lost => Ok(false),
        };
        lock(&deputy.of_hosts).clear();
        match ended {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => eprintln!("titan: cannot run the batch on this host: {error}"),
        }
        *lock(&deputy.told) = Told::default();
        sleep(RESTART_SPAN).await;
    }
}

/// Runs the batch. Returns true if it is over.
async fn act(deputy: &Deputy, minutes: &Minutes, leader: Leader) -> io::Result<bool> {
    let name = deputy.place.folder.file_name().unwrap_or_default();
    let mut command = Command::new("/proc/self/exe");
    command.arg(AGENT_WORD).arg(name).arg(ACTS).kill_on_drop(true);
    let mut acting = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (Some(mut to), Some(mut from)) = (acting.stdin.take(), acting.stdout.take()) else { return Ok(false) };
    // What the leader before has settled is settled here when something new is.
    if !minutes.settle(vec![Record::Nothing.encode()], leader.term).await {
        return Ok(false);
    }
    if bring_up(minutes, &mut to).await? {
        deputy.cancel.send_replace(true);
    }
    let (sender, mut said) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok(message) = receive::<FromActing>(&mut from).await {
            if sender.send(message).await.is_err() {
                return;
            }
        }
    });
    let to = Mutex::new(to);
    let heard = async {
        while let Some(message) = said.recv().await {
            match message {
                FromActing::Settle(records) => {
                    if !minutes.settle(records, leader.term).await {
                        return Ok(false);
                    }
                    send(&mut *to.lock().await, &ToActing::Settled).await?;
                }
                FromActing::Note(note) => pass_on(deputy, note),
                FromActing::Live(live) => lock(&deputy.told).live = Some(live),
            }
        }
        Ok::<_, io::Error>(true)
    };
    // The titan may have ended before all is told.
    let tell = async {
        let _ = tokio::join!(
            tell_leadership(minutes, leader, &to),
            tell_cancel(deputy, minutes, leader, &to),
            tell_changes(deputy, &to)
        );
        std::future::pending().await
    };
    let has_ended = tokio::select! { heard = heard => heard?, never = tell => never };
    Ok(has_ended && acting.wait().await?.success())
}

/// Tells the titan again and again that its deputy leads, so that it may speak. Ends when it doesn't.
async fn tell_leadership(minutes: &Minutes, leader: Leader, to: &Mutex<ChildStdin>) -> io::Result<()> {
    let mut standing = minutes.standing.clone();
    let mut last = Duration::ZERO;
    while let Ok(now) = standing.wait_for(|now| now.at > last || now.leader != Some(leader)).await.map(|now| *now)
        && now.leader == Some(leader)
    {
        last = now.at;
        send(&mut *to.lock().await, &ToActing::Leads(now.at)).await?;
    }
    Ok(())
}

/// Tells the titan when the batch is to be cancelled, once the next titan would know it too.
async fn tell_cancel(deputy: &Deputy, minutes: &Minutes, leader: Leader, to: &Mutex<ChildStdin>) -> io::Result<()> {
    let _ = deputy.cancel.subscribe().wait_for(|asked| *asked).await;
    minutes.settle(vec![Record::Cancelled.encode()], leader.term).await;
    send(&mut *to.lock().await, &ToActing::Cancel).await
}

/// Tells the titan how services are to run, each time that somebody changes them. Its journal keeps that, so that an old change isn't told
/// to the next titan.
async fn tell_changes(deputy: &Deputy, to: &Mutex<ChildStdin>) -> io::Result<()> {
    let mut changes = deputy.changes.subscribe();
    loop {
        let last = changes.borrow_and_update().clone();
        if let Some((_, changed)) = last.filter(|(at, _)| at.elapsed() < CHANGE_SPAN) {
            send(&mut *to.lock().await, &ToActing::Change(changed)).await?;
        }
        changes.changed().await.map_err(io::Error::other)?;
    }
}

/// Tells a new titan all that is settled. Returns true if the batch was cancelled.
async fn bring_up(minutes: &Minutes, to: &mut ChildStdin) -> io::Result<bool> {
    let (mut from, mut is_cancelled) = (0, false);
    loop {
        let records = minutes.read(from, READ_BYTES).await;
        if records.is_empty() {
            send(to, &ToActing::Begin).await?;
            return Ok(is_cancelled);
        }
        from += records.len() as u64;
        for record in records {
            is_cancelled |= record[..] == Record::Cancelled.encode()[..];
            send(to, &ToActing::Record(record.to_vec())).await?;
        }
    }
}

/// Passes a note on to those who follow the batch. The last one about a host's state is kept for those who come later.
fn pass_on(deputy: &Deputy, note: Vec<u8>) {
    let host = match titan_proto::codec::decode_long(&note) {
        Ok(Notification::Joined { host, .. } | Notification::Lost { host, .. } | Notification::Down { host, .. }) => {
            Some(host)
        }
        _ => None,
    };
    if let Some(host) = host {
        lock(&deputy.of_hosts).insert(host.0, note.clone());
    }
    let _ = deputy.notes.send(note);
}
