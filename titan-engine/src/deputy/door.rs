//! The door through which a deputy lets the others in, and the way to theirs. Nothing else of titan listens on a network.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::calls::{Caller, answer};
use super::identity::{Tls, certificate_of};
use super::place::Appointment;
use super::stay::Deputy;
use super::words::Ports;

/// Time within which a caller has to show its certificate.
const GREETING_SPAN: Duration = Duration::from_secs(5);
/// Most callers that haven't shown one yet. Others wait in the system's queue.
const MAX_STRANGERS: usize = 32;
/// Longest time that a connection takes to be made.
const CONNECT_SPAN: Duration = Duration::from_secs(4);
/// Time between two tries to accept a connection if there are too many open files.
const CROWDED_SPAN: Duration = Duration::from_millis(100);

/// An appointment, with what its certificate is good for.
pub struct Post {
    pub(crate) appointment: Appointment,
    tls: Tls,
}

impl Post {
    pub(crate) fn new(appointment: Appointment) -> io::Result<Self> {
        let own = appointment
            .seat(appointment.seat)
            .ok_or_else(|| io::Error::other("this host is not in the batch's host list"))?;
        let tls = Tls::new(&appointment.authority, &own.certificate, &appointment.key)?;
        Ok(Self { appointment, tls })
    }

    /// Connects to another deputy, at the first of its addresses that answers.
    pub(crate) async fn connect(&self, seat: u16) -> io::Result<TlsStream<TcpStream>> {
        let other = self.appointment.seat(seat).ok_or_else(|| io::Error::other("unknown host daemon"))?;
        let mut tries = JoinSet::new();
        for &address in &other.addresses {
            let tls = self.tls.clone();
            tries.spawn(async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                tls.connect(stream, seat).await
            });
        }
        let first = async {
            let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
            while let Some(tried) = tries.join_next().await {
                match tried.map_err(io::Error::other).flatten() {
                    Ok(stream) => return Ok(stream),
                    Err(error) => last = error,
                }
            }
            Err(last)
        };
        timeout(CONNECT_SPAN, first).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Begins to listen on one of these ports, or on any.
pub(crate) async fn listen(ports: Option<Ports>) -> io::Result<TcpListener> {
    let Ports { first, last } = ports.unwrap_or(Ports { first: 0, last: 0 });
    let mut problem = io::Error::from(io::ErrorKind::AddrInUse);
    for port in first..=last {
        // The first address stands for those of both versions of IP, where there are both.
        for any in [IpAddr::V6(Ipv6Addr::UNSPECIFIED), IpAddr::V4(Ipv4Addr::UNSPECIFIED)] {
            match TcpListener::bind(SocketAddr::new(any, port)).await {
                Ok(listener) => return Ok(listener),
                Err(error) => problem = error,
            }
        }
    }
    Err(problem)
}

/// Lets others in, as long as the deputy stays.
pub(crate) fn keep(deputy: Arc<Deputy>, listener: TcpListener) -> Pin<Box<dyn Future<Output = ()> + Send>> {
    Box::pin(let_in(deputy, listener))
}

async fn let_in(deputy: Arc<Deputy>, listener: TcpListener) {
    let strangers = Arc::new(Semaphore::new(MAX_STRANGERS));
    loop {
        let Ok(place) = Arc::clone(&strangers).acquire_owned().await else { return };
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(CROWDED_SPAN).await;
            continue;
        };
        let deputy = Arc::clone(&deputy);
        tokio::spawn(async move {
            let Some(post) = deputy.post() else { return };
            let _ = stream.set_nodelay(true);
            let Ok(Ok(stream)) = timeout(GREETING_SPAN, post.tls.accept(stream)).await else { return };
            let Some(seat) = certificate_of(&stream).and_then(|own| post.appointment.number_of(own)) else { return };
            drop(place);
            let _ = answer(&deputy, Caller::Seat(seat), stream).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tokio::io::AsyncReadExt;

    use super::super::calls::Answer;
    use super::super::identity::Authority;
    use super::super::place::{Place, Seat};
    use super::super::words::{AgentStart, Call, receive, send};
    use super::*;

    /// Opens the door of a deputy that keeps the record alone. Returns its address, and the post of one that doesn't keep it.
    async fn open(folder: &std::path::Path) -> (SocketAddr, Post) {
        let authority = Authority::new().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let issued = [1, 2].map(|seat| authority.issue(seat).unwrap());
        let seats = issued.iter().map(|own| Seat {
            host: "host".to_owned(),
            addresses: vec![address],
            certificate: own.certificate.clone(),
        });
        let appointment = |seat: u16| Appointment {
            batch: "k3f9".to_owned(),
            seat,
            seats: seats.clone().collect(),
            members: vec![1],
            authority: authority.certificate.clone(),
            key: issued[usize::from(seat) - 1].key.clone(),
        };
        let deputy = Deputy::new(Place { folder: folder.join("deputy") });
        deputy.appoint(appointment(1)).unwrap();
        tokio::spawn(keep(deputy, listener));
        (address, Post::new(appointment(2)).unwrap())
    }

    async fn asked(caller: &Post, call: Call) -> Answer<()> {
        let mut stream = caller.connect(1).await.unwrap();
        send(&mut stream, &call).await.unwrap();
        receive(&mut stream).await.unwrap()
    }

    #[tokio::test]
    async fn who_is_slow_to_show_a_certificate_is_cut_off_and_keeps_nobody_out() {
        let folder = tempfile::tempdir().unwrap();
        let (address, other) = open(folder.path()).await;
        let mut slow = Vec::new();
        for _ in 0..MAX_STRANGERS {
            slow.push(TcpStream::connect(address).await.unwrap());
        }
        for stranger in &mut slow {
            assert_eq!(stranger.read(&mut [0]).await.unwrap(), 0, "it got an answer");
        }
        assert_eq!(asked(&other, Call::Knock).await, Ok(()));
    }

    #[tokio::test]
    async fn only_who_keeps_the_record_can_have_something_done() {
        let folder = tempfile::tempdir().unwrap();
        let (_, other) = open(folder.path()).await;
        let start = AgentStart { meeting: "x".to_owned(), env: BTreeMap::new(), workdir: None };
        for call in [Call::Agent(start), Call::Files, Call::Hear, Call::Stop, Call::Leave, Call::Cancel, Call::Origin] {
            let said = format!("{call:?}");
            assert_eq!(
                asked(&other, call).await,
                Err("the caller is not authorized to make this request".to_owned()),
                "{said}"
            );
        }
    }
}
