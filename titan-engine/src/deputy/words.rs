//! Messages to and from deputies. Each is a frame: its length (u32, little-endian), then its bytes.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use titan_proto::codec;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::place::Appointment;
pub(crate) use titan_config::cluster::Ports;

/// Longest frame, in bytes: more than a record with a message around it.
const MAX_FRAME_BYTES: u32 = 16 << 20;
/// Most bytes that are made room for before they have come.
const EARLY_BYTES: usize = 64 << 10;

/// Request to a deputy. Those of the first group come from its own user alone, the others from other deputies of the batch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Opens the door for others. The answer is [`Opened`].
    Open { ports: Option<Ports> },
    /// Tells the deputy its place among the others. The answer is nothing.
    Appoint(Box<Appointment>),
    /// Tries to reach the other deputies. The answer has the numbers of those that can be reached.
    Look,
    /// Brings the files that the batch needs; they follow. The answer is nothing.
    Give,
    /// Begins to keep the record. The answer is nothing.
    Begin,
    /// Passes on what has happened from that position of the record on: a stream of [`Followed`].
    Follow { from: u64 },
    /// Tells how far the batch is. The answer is [`Told`].
    Tell,
    /// Ends the batch for good. The answer is nothing.
    Cancel,
    /// Lets services run otherwise: JSON. Files that they are given follow. The answer is nothing.
    Change(Vec<u8>),
    /// Ends all deputies of the batch, since its results are home. The answer has the hosts that can't be reached.
    Part,
    /// Returns what was handed over. The answer is [`Origin`].
    Origin,
    /// Connects to the host's agent, and starts it if there is none. From here on the stream is the agent's.
    Agent(AgentStart),
    /// Hands over messages of the council, which follow.
    Hear,
    /// Sends the files that the batch needs.
    Files,
    /// Ends the batch for good, if this deputy runs it. The answer is nothing.
    Stop,
    /// Tells another member of such a [`Call::Change`], with the same files. The answer is nothing.
    Adapt(Vec<u8>),
    /// Ends the deputy, since the batch's results are home. The answer is nothing.
    Leave,
    /// Asks whether somebody is there. The answer is nothing.
    Knock,
}

/// Answer to [`Call::Open`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Opened {
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) port: u16,
}

/// Answer to [`Call::Origin`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Id of the batch.
    pub(crate) batch: String,
    pub(crate) specification: Vec<u8>,
    pub(crate) journal: Vec<u8>,
}

/// Answer to [`Call::Tell`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Told {
    /// A [`Live`](crate::state::live::Live) as JSON. None: another deputy runs the batch, or nobody at the moment.
    pub(crate) live: Option<Vec<u8>>,
    /// True if this host has the batch's record.
    pub(crate) has_batch: bool,
    /// True if it knows who runs the batch.
    pub(crate) is_led: bool,
}

/// Start of an agent beside the deputy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AgentStart {
    /// Name under which the agent is met.
    pub(crate) meeting: String,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) workdir: Option<PathBuf>,
}

/// Part of what a batch has done.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Followed {
    /// The next record.
    Record(Vec<u8>),
    /// Something that people want to see: a [`Note`](crate::driver::notification::Notification).
    Note(Vec<u8>),
    /// All records so far have been sent. Comes again and again, as long as somebody runs the batch.
    UpToDate,
}

/// Message to the titan that runs the batch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToActing {
    /// A record of those who ran the batch before.
    Record(Vec<u8>),
    /// There are no more of them.
    Begin,
    /// The records that were brought last are settled.
    Settled,
    /// Somebody has cancelled the batch for good.
    Cancel,
    /// Services are to run otherwise: JSON.
    Change(Vec<u8>),
    /// The deputy still led at that time, counted from the machine's start.
    Leads(Duration),
}

/// Message of the titan that runs the batch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromActing {
    /// Records to be settled. The titan waits for that.
    Settle(Vec<Vec<u8>>),
    Note(Vec<u8>),
    /// State of the batch, as JSON.
    Live(Vec<u8>),
}

pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let body = codec::encode_long(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).ok().filter(|length| *length <= MAX_FRAME_BYTES);
    let length = length.ok_or_else(|| io::Error::other("the message exceeds the maximum size"))?;
    Ok([&length.to_le_bytes()[..], &body].concat())
}

/// Sends a message.
pub(crate) async fn send(to: &mut (impl AsyncWrite + Unpin + ?Sized), message: &impl Serialize) -> io::Result<()> {
    to.write_all(&encode(message)?).await?;
    to.flush().await
}

/// Receives a message.
pub(crate) async fn receive<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin + ?Sized)) -> io::Result<T> {
    let length = checked(from.read_u32_le().await?)?;
    let mut body = Vec::with_capacity(length.min(EARLY_BYTES));
    // A length alone makes no room: the bytes have to come.
    if from.take(length as u64).read_to_end(&mut body).await? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    codec::decode_long(&body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Receives a message on a stream that blocks.
pub(crate) fn receive_blocking<T: DeserializeOwned>(from: &mut impl io::Read) -> io::Result<T> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut body = vec![0; checked(u32::from_le_bytes(length))?];
    from.read_exact(&mut body)?;
    codec::decode_long(&body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn checked(length: u32) -> io::Result<usize> {
    match length <= MAX_FRAME_BYTES {
        true => Ok(length as usize),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, "invalid host daemon message")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_message_arrives_and_a_cut_or_endless_one_is_refused() {
        let bytes = encode(&Call::Follow { from: 7 }).unwrap();
        assert!(matches!(receive(&mut &bytes[..]).await.unwrap(), Call::Follow { from: 7 }));
        assert!(receive::<Call>(&mut &bytes[..bytes.len() - 1]).await.is_err());
        assert!(receive::<Call>(&mut &b"TITAN\r\n\0"[..]).await.is_err(), "an agent's hello");
    }
}
