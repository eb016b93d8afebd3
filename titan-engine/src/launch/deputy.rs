//! The door of a deputy: a connection over TLS, behind which the host's agent is started.

use std::io;

use titan_agent::serve::surroundings;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, empty, split};
use tokio::task::JoinHandle;

use super::bootstrap::Requirements;
use super::{BoxFuture, LaunchError, Launcher, Launching, Link, Shell, StderrTail, Story, Way};
use crate::deputy::words::{AgentStart, Call, send};
use titan_config::cluster::Host;

/// Bytes on their way through this process in each direction.
const BUFFER_BYTES: usize = 256 << 10;
/// Bytes that are passed on at once.
const PASSED_BYTES: usize = 64 << 10;

/// Connects to the deputy with this number.
pub(crate) struct ByDeputy {
    seat: u16,
    requirements: Requirements,
}

impl ByDeputy {
    pub(crate) fn new(host: &Host, seat: u16) -> Self {
        Self { seat, requirements: Requirements::of(host) }
    }

    async fn connect(&self, launching: &Launching, meeting: &str) -> Result<Link, LaunchError> {
        let (post, mandate) =
            launching.deputies.as_ref().ok_or_else(|| LaunchError::lost("this batch has no host daemons"))?;
        let Requirements { env, workdir, .. } = &self.requirements;
        let locale = launching.locale.as_ref().map(|locale| (surroundings::LOCALE.to_owned(), locale.lines_for(env)));
        let start = AgentStart {
            meeting: meeting.to_owned(),
            env: env.clone().into_iter().chain(locale).collect(),
            workdir: workdir.clone(),
        };
        let connected = async {
            let mut stream = post.connect(self.seat).await?;
            send(&mut stream, &Call::Agent(start)).await?;
            Ok(stream)
        };
        let stream = connected.await.map_err(|error| LaunchError::no_deputy(&error))?;
        // A stream of TLS may hold back bytes until it is flushed, and a session flushes nothing.
        let (near, far) = duplex(BUFFER_BYTES);
        let mandate = mandate.clone();
        let passing = tokio::spawn(async move {
            let ((mut heard, mut said), (mut from_agent, mut to_agent)) = (split(far), split(stream));
            let up = async {
                let passed = pass(&mut heard, &mut to_agent, || mandate.wait()).await;
                passed.and(to_agent.shutdown().await)
            };
            let down = async {
                let passed = pass(&mut from_agent, &mut said, || std::future::ready(())).await;
                passed.and(said.shutdown().await)
            };
            let _ = tokio::try_join!(up, down);
        });
        let (reader, writer) = split(near);
        let stderr = StderrTail::read(empty());
        let way = Box::new(Passing(passing));
        Ok(Link { reader: Box::new(reader), writer: Box::new(writer), stderr, way, story: Story::default() })
    }
}

/// Passes bytes on until there are no more. Each time they wait until they may go on.
async fn pass<F: Future<Output = ()>>(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    may_go: impl Fn() -> F,
) -> io::Result<()> {
    let mut bytes = vec![0; PASSED_BYTES];
    loop {
        let length = from.read(&mut bytes).await?;
        if length == 0 {
            return Ok(());
        }
        may_go().await;
        to.write_all(&bytes[..length]).await?;
        to.flush().await?;
    }
}

/// The task that passes bytes on.
struct Passing(JoinHandle<()>);

impl Way for Passing {
    fn closed(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async { (&mut self.0).await.is_ok() })
    }
}

impl Drop for Passing {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Launcher for ByDeputy {
    fn launch<'a>(&'a self, launching: &'a Launching, meeting: &'a str) -> BoxFuture<'a, Result<Link, LaunchError>> {
        Box::pin(self.connect(launching, meeting))
    }

    fn shell<'a>(&'a self, _launching: &'a Launching) -> BoxFuture<'a, Result<Shell, LaunchError>> {
        Box::pin(async { Err(LaunchError::lost("cannot open a shell through a host daemon")) })
    }
}
