//! Answers what others ask of a deputy: its own user over a private socket, and the other deputies of the batch through the door.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use titan_council::Member;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::given::{Source, give, take};
use super::stay::Deputy;
use super::words::{AgentStart, Call, Followed, Opened, receive, send};
use super::{change, door};
use crate::launch::local::AGENT_WORD;

/// Longest silence of a caller before its first question.
const QUESTION_SPAN: Duration = Duration::from_secs(60);
/// Time between two signs of life to who follows the batch.
const LIVELY_SPAN: Duration = Duration::from_secs(3);
/// Time that another deputy has to do what it is told.
const TELL_SPAN: Duration = Duration::from_secs(8);
/// Bytes of records that are read at once.
const READ_BYTES: usize = 4 << 20;

/// Who asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// This user, on this host.
    Owner,
    /// The deputy with this number.
    Seat(u16),
}

/// Answer to a call. An error is a sentence.
pub(super) type Answer<T> = Result<T, String>;

/// Answers one caller until it goes.
pub(super) async fn answer(
    deputy: &Arc<Deputy>,
    caller: Caller,
    mut stream: impl AsyncRead + AsyncWrite + Unpin + Send,
) -> io::Result<()> {
    loop {
        let call = timeout(QUESTION_SPAN, receive::<Call>(&mut stream)).await??;
        let is_owner = caller == Caller::Owner;
        let is_member =
            matches!(caller, Caller::Seat(seat) if deputy.post().is_some_and(|post| post.appointment.is_member(seat)));
        match call {
            Call::Open { ports } if is_owner => reply(&mut stream, deputy.open(ports).await).await?,
            Call::Appoint(appointment) if is_owner => reply(&mut stream, deputy.appoint(*appointment)).await?,
            Call::Look if is_owner => reply(&mut stream, Ok(look(deputy).await)).await?,
            Call::Give if is_owner => {
                let taken = take(&mut stream, &deputy.place.given()).await;
                reply(&mut stream, taken).await?;
            }
            Call::Begin if is_owner => reply(&mut stream, deputy.begin().await).await?,
            Call::Tell if is_owner => reply(&mut stream, Ok(deputy.told())).await?,
            Call::Cancel if is_owner => {
                deputy.cancel.send_replace(true);
                tell_others(deputy, || Call::Stop).await;
                reply(&mut stream, Ok(())).await?;
            }
            Call::Change(changes) if is_owner => {
                let taken = change::take_up(deputy, changes, &mut stream, true).await;
                reply(&mut stream, taken).await?;
            }
            Call::Adapt(changes) if is_member => {
                let taken = change::take_up(deputy, changes, &mut stream, false).await;
                reply(&mut stream, taken).await?;
            }
            Call::Part if is_owner => {
                let unreached = tell_others(deputy, || Call::Leave).await;
                deputy.leave_soon();
                return reply(&mut stream, Ok(unreached)).await;
            }
            Call::Stop if is_member => {
                deputy.cancel.send_replace(true);
                reply(&mut stream, Ok(())).await?;
            }
            Call::Leave if is_owner || is_member => {
                deputy.leave_soon();
                reply(&mut stream, Ok(())).await?;
            }
            Call::Origin if is_owner => reply(&mut stream, deputy.place.origin()).await?,
            Call::Follow { from } if is_owner => {
                let (mut reader, mut writer) = split(stream);
                return tokio::select! {
                    followed = follow(deputy, from, &mut writer) => followed,
                    // Who follows says nothing more: it has gone.
                    _ = reader.read_u8() => Ok(()),
                };
            }
            Call::Agent(start) if is_member => return lead_to_agent(start, stream).await,
            Call::Files if is_member => {
                let sources = Source::below(&deputy.place.given())?;
                return give(&mut stream, &sources, |_| ()).await;
            }
            Call::Hear if is_member => return hear(deputy, caller, &mut stream).await,
            Call::Knock => reply(&mut stream, Ok(())).await?,
            _ => {
                return reply(
                    &mut stream,
                    Err::<(), _>(io::Error::other("the caller is not authorized to make this request")),
                )
                .await;
            }
        }
    }
}

async fn reply<T: serde::Serialize>(to: &mut (impl AsyncWrite + Unpin), done: io::Result<T>) -> io::Result<()> {
    let answer: Answer<T> = done.map_err(|error| error.to_string());
    send(to, &answer).await
}

/// Returns the numbers of the deputies that can be reached from here.
pub(super) async fn look(deputy: &Arc<Deputy>) -> Vec<u16> {
    let Some(post) = deputy.post() else { return Vec::new() };
    let mut tries = JoinSet::new();
    for seat in 1..=post.appointment.seats.len() as u16 {
        let post = Arc::clone(&post);
        tries.spawn(async move {
            let mut stream = post.connect(seat).await?;
            send(&mut stream, &Call::Knock).await?;
            receive::<Answer<()>>(&mut stream).await.map(|_| seat)
        });
    }
    let mut reached: Vec<u16> = tries.join_all().await.into_iter().filter_map(Result::ok).collect();
    reached.sort_unstable();
    reached
}

/// Tells all other deputies something. Returns the hosts that can't be reached.
async fn tell_others(deputy: &Arc<Deputy>, call: impl Fn() -> Call) -> Vec<String> {
    let Some(post) = deputy.post() else { return Vec::new() };
    let mut tries = JoinSet::new();
    for (seat, number) in post.appointment.seats.iter().zip(1..).filter(|(_, number)| *number != post.appointment.seat)
    {
        let (post, host, call) = (Arc::clone(&post), seat.host.clone(), call());
        tries.spawn(async move {
            let told = async {
                let mut stream = post.connect(number).await?;
                send(&mut stream, &call).await?;
                receive::<Answer<()>>(&mut stream).await?.map_err(io::Error::other)
            };
            let is_told = timeout(TELL_SPAN, told).await.is_ok_and(|told| told.is_ok());
            (!is_told).then_some(host)
        });
    }
    tries.join_all().await.into_iter().flatten().collect()
}

/// Passes on what the other member says in the council.
async fn hear(deputy: &Deputy, caller: Caller, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    let (Some(minutes), Caller::Seat(seat)) = (deputy.minutes(), caller) else { return Ok(()) };
    let member = deputy.post().and_then(|post| member_of(&post.appointment.members, seat));
    let Some(member) = member else { return Ok(()) };
    minutes.reconnected(member);
    loop {
        let message: titan_council::Message = receive(stream).await?;
        // Each speaks for itself alone.
        if message.from() != member {
            return Err(io::ErrorKind::InvalidData.into());
        }
        minutes.hear(message);
    }
}

/// Returns the number that a deputy has in the council.
pub(super) fn member_of(members: &[u16], seat: u16) -> Option<Member> {
    let place = members.iter().position(|member| *member == seat)?;
    u8::try_from(place + 1).ok().map(Member)
}

/// Tells the user's titan what has happened and what happens.
async fn follow(deputy: &Deputy, mut from: u64, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let Some(minutes) = deputy.minutes() else { return Ok(()) };
    let _counted = deputy.count_follower();
    let (mut notes, mut standing) = (deputy.notes.subscribe(), minutes.standing.clone());
    for note in deputy.last_notes() {
        send(stream, &Followed::Note(note)).await?;
    }
    loop {
        let settled = standing.borrow_and_update().settled;
        while from < settled {
            let records = minutes.read(from, READ_BYTES).await;
            if records.is_empty() {
                break;
            }
            for record in records {
                send(stream, &Followed::Record(record.to_vec())).await?;
                from += 1;
            }
        }
        if standing.borrow().leader.is_some() {
            send(stream, &Followed::UpToDate).await?;
        }
        tokio::select! {
            () = sleep(LIVELY_SPAN) => {}
            changed = standing.changed() => changed.map_err(io::Error::other)?,
            note = notes.recv() => match note {
                Ok(note) => send(stream, &Followed::Note(note)).await?,
                // Who reads slowly misses some: the records have all that counts.
                Err(tokio::sync::broadcast::error::RecvError::Lagged(_)) => {}
                Err(_) => return Ok(()),
            },
        }
    }
}

/// Starts a bridge to this host's agent, and gives it the stream.
async fn lead_to_agent(start: AgentStart, stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    let AgentStart { meeting, env, workdir } = start;
    let mut command = Command::new("/proc/self/exe");
    command.arg(AGENT_WORD).arg(meeting).envs(env).kill_on_drop(true);
    if let Some(folder) = workdir {
        command.current_dir(home_of(&folder));
    }
    let mut bridge = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let (Some(mut stdin), Some(mut stdout)) = (bridge.stdin.take(), bridge.stdout.take()) else { return Ok(()) };
    let (mut reader, mut writer) = split(stream);
    tokio::select! {
        _ = tokio::io::copy(&mut reader, &mut stdin) => {}
        _ = tokio::io::copy(&mut stdout, &mut writer) => {}
    }
    writer.shutdown().await
}

/// Returns a folder with `~` replaced by this user's home.
fn home_of(folder: &std::path::Path) -> std::path::PathBuf {
    match (folder.strip_prefix("~"), dirs::home_dir()) {
        (Ok(below), Some(home)) => home.join(below),
        _ => folder.to_owned(),
    }
}

impl Deputy {
    /// Opens the door, if it isn't open yet.
    async fn open(self: &Arc<Self>, ports: Option<super::words::Ports>) -> io::Result<Opened> {
        let mut port = self.port.lock().await;
        if port.is_none() {
            let listener = door::listen(ports).await?;
            *port = Some(listener.local_addr()?.port());
            tokio::spawn(door::keep(Arc::clone(self), listener));
        }
        Ok(Opened { addresses: titan_agent::addresses::of_host(), port: port.unwrap_or_default() })
    }
}
