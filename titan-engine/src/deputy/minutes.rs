//! The record that the members keep together, on a thread of its own: it waits for the disk. `titan-council` decides who leads and what is
//! settled.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use titan_agent::machine::since_boot;
use titan_council::{Acts, Council, DiskFile, Leader, Member, Message, TICK_SPAN};
use tokio::sync::{mpsc as async_mpsc, oneshot, watch};

/// Most questions that are answered before the disk is synced once for all of them.
const MAX_AT_ONCE: usize = 256;

/// Most ticks that are made up for after a pause. They are more than a leadership lasts without an answer.
const MAX_TICKS: u32 = 100;

/// Handle of the thread. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Minutes {
    asks: Sender<Ask>,
    pub(crate) standing: watch::Receiver<Standing>,
}

/// State of the record, as this member knows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Standing {
    /// Number of settled records.
    pub(crate) settled: u64,
    pub(crate) leader: Option<Leader>,
    /// Time of the last tick, counted from the machine's start.
    pub(crate) at: Duration,
}

#[derive(Debug)]
enum Ask {
    Hear(Message),
    Reconnected(Member),
    /// Appends records in a term. The answer is the position after the last; None: this member doesn't lead in that term.
    Propose(u64, Vec<Vec<u8>>, oneshot::Sender<Option<u64>>),
    /// Reads settled records from a position on, of about that many bytes.
    Read(u64, usize, oneshot::Sender<Vec<Bytes>>),
}

impl Minutes {
    /// Opens the record in that file. Messages to other members go to `outgoing`.
    pub(crate) fn open(
        me: Member,
        members: &[Member],
        file: &Path,
        outgoing: async_mpsc::UnboundedSender<Message>,
    ) -> io::Result<Self> {
        let council = Council::open(me, members, DiskFile::open(file)?).map_err(io::Error::other)?;
        let (asks, asked) = mpsc::channel();
        let (told, standing) = watch::channel(Standing::default());
        thread::Builder::new().name("minutes".to_owned()).spawn(move || keep(council, &asked, &outgoing, &told))?;
        Ok(Self { asks, standing })
    }

    pub(crate) fn hear(&self, message: Message) {
        let _ = self.asks.send(Ask::Hear(message));
    }

    pub(crate) fn reconnected(&self, member: Member) {
        let _ = self.asks.send(Ask::Reconnected(member));
    }

    /// Appends records and waits until they are settled. False: this member has ceased to lead, and they may be lost.
    pub(crate) async fn settle(&self, records: Vec<Vec<u8>>, term: u64) -> bool {
        let (answer, answered) = oneshot::channel();
        let _ = self.asks.send(Ask::Propose(term, records, answer));
        let Ok(Some(until)) = answered.await else { return false };
        let mut standing = self.standing.clone();
        let is_decided = |now: &Standing| now.settled >= until || now.leader.is_none_or(|leader| leader.term != term);
        standing.wait_for(is_decided).await.is_ok_and(|now| now.leader.is_some_and(|leader| leader.term == term))
    }

    pub(crate) async fn read(&self, from: u64, max_bytes: usize) -> Vec<Bytes> {
        let (answer, answered) = oneshot::channel();
        let _ = self.asks.send(Ask::Read(from, max_bytes, answer));
        answered.await.unwrap_or_default()
    }
}

fn keep(
    mut council: Council<DiskFile>,
    asked: &Receiver<Ask>,
    outgoing: &async_mpsc::UnboundedSender<Message>,
    told: &watch::Sender<Standing>,
) {
    let mut next_tick = Instant::now() + TICK_SPAN;
    let mut at = since_boot();
    loop {
        match asked.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
            Ok(ask) => {
                let more = asked.try_iter().take(MAX_AT_ONCE);
                std::iter::once(ask).chain(more).for_each(|ask| answer(&mut council, ask));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        // After a pause, what came meanwhile is heard first. Then the missed ticks show whether this member still leads.
        for _ in 0..MAX_TICKS {
            if Instant::now() < next_tick {
                break;
            }
            next_tick += TICK_SPAN;
            at = since_boot();
            council.tick();
        }
        next_tick = next_tick.max(Instant::now());
        match council.act() {
            Ok(Acts { messages, settled, leader }) => {
                messages.into_iter().for_each(|message| drop(outgoing.send(message)));
                let now = Standing { settled, leader, at };
                told.send_if_modified(|before| std::mem::replace(before, now) != now);
            }
            Err(error) => {
                // Nobody knows what is on the disk. The others go on without this member.
                eprintln!("titan: cannot write the replicated log: {error}");
                return;
            }
        }
    }
}

fn answer(council: &mut Council<DiskFile>, ask: Ask) {
    match ask {
        Ask::Hear(message) => council.hear(message),
        Ask::Reconnected(member) => council.reconnected(member),
        Ask::Propose(term, records, answer) => {
            let leads = council.leader().is_some_and(|leader| leader.term == term);
            let proposed = records.into_iter().filter(|_| leads).map(|record| council.propose(record.into()));
            let last = proposed.collect::<Result<Vec<u64>, _>>().ok().and_then(|positions| positions.last().copied());
            let _ = answer.send(last.map(|last| last + 1));
        }
        Ask::Read(from, max_bytes, answer) => drop(answer.send(council.settled_from(from, max_bytes))),
    }
}
