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
        codec::decode_long(&body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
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
