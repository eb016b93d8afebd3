//! Framing: each message is its length (`u32`, little-endian) followed by its encoding.

use std::io;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use titan_proto::codec;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAX_FRAME_BYTES: u32 = 16 << 20;
/// Maximum number of bytes that are allocated before they have arrived.
const MAX_RESERVED_BYTES: u32 = 1 << 20;
/// Size of the pieces in which long data is sent.
pub(crate) const PIECE_BYTES: usize = 128 << 10;
/// Time in which a peer must take or deliver one frame of a transfer.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn send(to: &mut (impl AsyncWrite + Unpin + ?Sized), message: &impl Serialize) -> io::Result<()> {
    let body = codec::encode_long(message).map_err(io::Error::other)?;
    let length = u32::try_from(body.len()).ok().filter(|length| *length <= MAX_FRAME_BYTES);
    let length = length.ok_or_else(|| io::Error::other("the message exceeds the maximum size"))?;
    send_raw(to, &[&length.to_le_bytes()[..], &body].concat()).await
}

/// Sends bytes without a frame.
pub(crate) async fn send_raw(to: &mut (impl AsyncWrite + Unpin + ?Sized), bytes: &[u8]) -> io::Result<()> {
    within(STALL_TIMEOUT, async {
        to.write_all(bytes).await?;
        to.flush().await
    })
    .await
}

pub(crate) async fn receive<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin + ?Sized),
    timeout: Duration,
) -> io::Result<T> {
    within(timeout, async {
        let length = from.read_u32_le().await?;
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid host daemon message"));
        }
        let mut body = Vec::with_capacity(length.min(MAX_RESERVED_BYTES) as usize);
        if from.take(length.into()).read_to_end(&mut body).await? < length as usize {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        codec::decode_limited::<T, { MAX_FRAME_BYTES as usize }>(&body)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    })
    .await
}

/// Sends data of any length, as frames that end with an empty one.
pub(crate) async fn send_long(to: &mut (impl AsyncWrite + Unpin + ?Sized), bytes: &[u8]) -> io::Result<()> {
    for piece in bytes.chunks(PIECE_BYTES).chain([&[][..]]) {
        send(to, &piece).await?;
    }
    Ok(())
}

pub(crate) async fn receive_long(from: &mut (impl AsyncRead + Unpin + ?Sized)) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        match receive::<Vec<u8>>(from, STALL_TIMEOUT).await? {
            piece if piece.is_empty() => return Ok(bytes),
            piece => bytes.extend(piece),
        }
    }
}

/// Fails an operation that takes longer than `timeout`.
pub(crate) async fn within<T>(timeout: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, operation).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn error_of(mut bytes: &[u8]) -> io::ErrorKind {
        receive::<String>(&mut bytes, STALL_TIMEOUT).await.unwrap_err().kind()
    }

    #[tokio::test]
    async fn a_message_arrives_whole_or_not_at_all() {
        let mut bytes = Vec::new();
        send(&mut bytes, &"hello").await.unwrap();
        assert_eq!(receive::<String>(&mut &bytes[..], STALL_TIMEOUT).await.unwrap(), "hello");
        for length in 0..bytes.len() {
            assert_eq!(error_of(&bytes[..length]).await, io::ErrorKind::UnexpectedEof);
        }
    }

    #[tokio::test]
    async fn a_frame_above_the_limit_is_neither_sent_nor_received() {
        let mut bytes = Vec::new();
        assert!(send(&mut bytes, &"x".repeat(MAX_FRAME_BYTES as usize)).await.is_err());
        assert!(bytes.is_empty());
        assert_eq!(error_of(&(MAX_FRAME_BYTES + 1).to_le_bytes()).await, io::ErrorKind::InvalidData);
        assert_eq!(error_of(&MAX_FRAME_BYTES.to_le_bytes()).await, io::ErrorKind::UnexpectedEof);
    }

    #[tokio::test]
    async fn the_greeting_of_an_agent_is_invalid() {
        assert_eq!(error_of(b"TITAN\r\n\0").await, io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn a_peer_that_stalls_within_a_frame_times_out() {
        let (mut near, mut far) = tokio::io::duplex(16);
        far.write_all(&[9, 0, 0, 0, 1]).await.unwrap();
        let error = receive::<String>(&mut near, Duration::from_millis(10)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn long_data_arrives_in_pieces() {
        for length in [0, PIECE_BYTES, PIECE_BYTES + 1] {
            let data: Vec<u8> = (0..=250).cycle().take(length).collect();
            let mut bytes = Vec::new();
            send_long(&mut bytes, &data).await.unwrap();
            let mut unread = &bytes[..];
            assert!(receive_long(&mut unread).await.unwrap() == data && unread.is_empty(), "{length}");
        }
    }
}
