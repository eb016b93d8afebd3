//! Carries a member's messages to the others. Heartbeats have connections of their own, so that they never wait behind records.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use titan_council::{Member, Message};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use super::door::Post;
use super::minutes::Minutes;
use super::words::{Call, send};

/// Time between two tries to reach another member.
const RETRY_SPAN: Duration = Duration::from_millis(300);
/// Most messages that wait for a member on a slow connection. Each has about a megabyte of records at most.
const MAX_WAITING: usize = 64;

/// Starts the connections, and returns when the member's record isn't kept any more.
pub(super) async fn carry(post: Arc<Post>, minutes: Minutes, mut outgoing: UnboundedReceiver<Message>) {
    let mut lines: BTreeMap<(Member, bool), UnboundedSender<Message>> = BTreeMap::new();
    while let Some(message) = outgoing.recv().await {
        let (to, is_urgent) = (message.to(), message.is_urgent());
        let line = lines.entry((to, is_urgent)).or_insert_with(|| {
            let (sender, messages) = unbounded_channel();
            tokio::spawn(talk(Arc::clone(&post), minutes.clone(), to, messages));
            sender
        });
        let _ = line.send(message);
    }
}

/// Talks to one other member, over as many connections as it takes. What can't be sent is dropped: the council says it again.
async fn talk(post: Arc<Post>, minutes: Minutes, to: Member, mut messages: UnboundedReceiver<Message>) {
    let Some(&seat) = post.appointment.members.get(usize::from(to.0) - 1) else { return };
    while !messages.is_closed() {
        if speak(&post, &minutes, (to, seat), &mut messages).await.is_ok() {
            return;
        }
        sleep(RETRY_SPAN).await;
        while messages.try_recv().is_ok() {}
    }
}

async fn speak(
    post: &Post,
    minutes: &Minutes,
    (to, seat): (Member, u16),
    messages: &mut UnboundedReceiver<Message>,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(post.connect(seat).await?);
    send(&mut writer, &Call::Hear).await?;
    minutes.reconnected(to);
    loop {
        tokio::select! {
            message = messages.recv() => match message {
                Some(message) => {
                    send(&mut writer, &message).await?;
                    if messages.len() > MAX_WAITING {
                        // The member asks for the records anew, as fast as they come.
                        return Err(io::Error::other("the manager replica is too slow"));
                    }
                }
                None => return Ok(()),
            },
            // The other end says nothing here: it has closed the connection.
            _ = reader.read_u8() => return Err(io::ErrorKind::ConnectionReset.into()),
        }
    }
}
