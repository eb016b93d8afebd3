//! Message framing: each frame is an encoded message with a [`length_prefix`].

use std::io;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use titan_proto::{codec, length_prefix};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAX_FRAME_BYTES: usize = 16 << 20;
/// Maximum buffer size that is allocated for a frame before its bytes have arrived.
const MAX_PREALLOCATED_BYTES: usize = 1 << 20;
/// Size of the chunks in which large data is sent.
pub(crate) const CHUNK_BYTES: usize = 128 << 10;
/// Maximum time to wait for a daemon's reply.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which a transfer may make no progress.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn send(writer: &mut (impl AsyncWrite + Unpin + ?Sized), message: &impl Serialize) -> io::Result<()> {
    let body = codec::encode_large(message).map_err(io::Error::other)?;
    if body.len() > MAX_FRAME_BYTES {
        return Err(io::Error::other("the message exceeds the maximum size"));
    }
    send_raw(writer, &length_prefix::add(&body)).await
}

/// Sends bytes without framing.
pub(crate) async fn send_raw(writer: &mut (impl AsyncWrite + Unpin + ?Sized), bytes: &[u8]) -> io::Result<()> {
    let mut unsent = bytes;
    while !unsent.is_empty() {
        match with_timeout(STALL_TIMEOUT, writer.write(unsent)).await? {
            0 => return Err(io::ErrorKind::BrokenPipe.into()),
            length => unsent = &unsent[length..],
        }
    }
    with_timeout(STALL_TIMEOUT, writer.flush()).await
}

/// Receives a frame. Fails if nothing arrives for `timeout`, however long the whole frame takes.
pub(crate) async fn receive<T: DeserializeOwned>(
    reader: &mut (impl AsyncRead + Unpin + ?Sized),
    timeout: Duration,
) -> io::Result<T> {
    let mut prefix = [0; 4];
    with_timeout(timeout, reader.read_exact(&mut prefix)).await?;
    let length = length_prefix::parse(prefix, MAX_FRAME_BYTES)
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "invalid host daemon message"))?;
    let mut body = Vec::with_capacity(length.min(MAX_PREALLOCATED_BYTES));
    let mut body_reader = reader.take(length as u64);
    while body_reader.limit() > 0 {
        if with_timeout(timeout, body_reader.read_buf(&mut body)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    codec::decode_limited::<T, MAX_FRAME_BYTES>(&body)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns true if `error` means that the connection has closed or stalled.
pub(crate) fn is_connection_lost(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | TimedOut | UnexpectedEof)
}

/// Sends data of any length as a sequence of frames, terminated by an empty frame.
pub(crate) async fn send_chunked(writer: &mut (impl AsyncWrite + Unpin + ?Sized), data: &[u8]) -> io::Result<()> {
    for chunk in data.chunks(CHUNK_BYTES).chain([&[][..]]) {
        send(writer, &chunk).await?;
    }
    Ok(())
}

pub(crate) async fn receive_chunked(reader: &mut (impl AsyncRead + Unpin + ?Sized)) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    loop {
        match receive::<Vec<u8>>(reader, STALL_TIMEOUT).await? {
            chunk if chunk.is_empty() => return Ok(data),
            chunk => data.extend(chunk),
        }
    }
}

/// Runs `operation`, and fails with [`io::ErrorKind::TimedOut`] if it takes longer than `timeout`.
pub(crate) async fn with_timeout<T>(
    timeout: Duration,
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(timeout, operation).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive_error_kind(mut bytes: &[u8]) -> io::ErrorKind {
        receive::<String>(&mut bytes, STALL_TIMEOUT).await.unwrap_err().kind()
    }

    #[tokio::test]
    async fn truncated_message_is_unexpected_eof() {
        let mut bytes = Vec::new();
        send(&mut bytes, &"hello").await.unwrap();
        assert_eq!(receive::<String>(&mut &bytes[..], STALL_TIMEOUT).await.unwrap(), "hello");
        for length in 0..bytes.len() {
            assert_eq!(receive_error_kind(&bytes[..length]).await, io::ErrorKind::UnexpectedEof);
        }
    }

    #[tokio::test]
    async fn oversized_frame_is_neither_sent_nor_received() {
        let mut bytes = Vec::new();
        assert!(send(&mut bytes, &"x".repeat(MAX_FRAME_BYTES)).await.is_err());
        assert!(bytes.is_empty());
        assert_eq!(receive_error_kind(&(MAX_FRAME_BYTES + 1).to_le_bytes()).await, io::ErrorKind::InvalidData);
        assert_eq!(receive_error_kind(&MAX_FRAME_BYTES.to_le_bytes()).await, io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test]
    async fn agent_greeting_is_invalid_data() {
        // A standalone agent sends these bytes instead of a frame.
        assert_eq!(receive_error_kind(b"TITAN\r\n\0").await, io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn stall_within_frame_times_out() {
        let (mut local, mut remote) = tokio::io::duplex(16);
        remote.write_all(&[9, 0, 0, 0, 1]).await.unwrap();
        let error = receive::<String>(&mut local, Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn chunked_data_round_trips() {
        for length in [0, CHUNK_BYTES, CHUNK_BYTES + 1] {
            let data: Vec<u8> = (0..=250).cycle().take(length).collect();
            let mut bytes = Vec::new();
            send_chunked(&mut bytes, &data).await.unwrap();
            let mut remaining = &bytes[..];
            assert!(receive_chunked(&mut remaining).await.unwrap() == data && remaining.is_empty(), "{length}");
        }
    }
}
