//! The door of the page: a port of this machine that only this machine reaches. Whoever comes and says nothing goes first when it gets
//! crowded, so that a page always finds a place.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use titan_platform::sync::lock;

use super::answer::Site;
use super::http::{self, Answer};

/// Most connections that haven't made a request. A browser opens few, and uses them at once.
const MOST_SILENT: usize = 32;
/// Most requests that are answered at once.
const MOST_ANSWERED: usize = 32;
/// Most connections that the system holds until they are heard. Beyond it a browser would try again only after a second.
const MOST_UNHEARD: i32 = 2_048;
/// Wait after the system has refused a connection: it has no descriptors, and those that end give some back.
const REFUSED_SPAN: Duration = Duration::from_millis(100);
/// Longest time in which a refused request is read to its end, so that the browser reads the answer.
const LAST_SPAN: Duration = Duration::from_secs(1);

/// The open port.
pub(super) struct Door {
    listener: TcpListener,
    port: u16,
}

/// Connections that haven't made a request yet, in order.
#[derive(Default)]
struct Silent(Mutex<VecDeque<Arc<TcpStream>>>);

impl Silent {
    /// Adds a connection. If there are too many, the first one is closed.
    fn add(&self, stream: &Arc<TcpStream>) {
        let mut all = lock(&self.0);
        all.push_back(Arc::clone(stream));
        if all.len() > MOST_SILENT
            && let Some(first) = all.pop_front()
        {
            let _ = first.shutdown(Shutdown::Both);
        }
    }

    fn remove(&self, stream: &Arc<TcpStream>) {
        lock(&self.0).retain(|other| !Arc::ptr_eq(other, stream));
    }
}

impl Door {
    /// Opens a port that the system chooses.
    pub(super) fn open() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        rustix::net::listen(&listener, MOST_UNHEARD)?;
        Ok(Self { port: listener.local_addr()?.port(), listener })
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the address of the page, as the browser needs it.
    pub(super) fn address(&self, site: &Site) -> String {
        format!("http://127.0.0.1:{}{}", self.port, site.root())
    }

    /// Answers whoever comes, on threads of their own, until titan ends.
    pub(super) fn serve(self, site: Arc<Site>) -> io::Result<()> {
        let silent = Arc::new(Silent::default());
        let answered = Arc::new(AtomicUsize::new(0));
        let accept = move || {
            loop {
                let Ok((stream, _)) = self.listener.accept() else {
                    thread::sleep(REFUSED_SPAN);
                    continue;
                };
                let stream = Arc::new(stream);
                silent.add(&stream);
                let site = Arc::clone(&site);
                let silent = Arc::clone(&silent);
                let answered = Arc::clone(&answered);
                let hear = move || hear(&stream, &silent, &answered, &site);
                // Without a thread the connection is closed, and the browser tries it again.
                let _ = thread::Builder::new().name("page".to_owned()).spawn(hear);
            }
        };
        thread::Builder::new().name("door".to_owned()).spawn(accept).map(drop)
    }
}

/// Reads the request of a connection, and has it answered.
fn hear(stream: &Arc<TcpStream>, silent: &Silent, answered: &AtomicUsize, site: &Site) {
    let request = stream.try_clone().map(|mut reader| http::read(&mut reader));
    silent.remove(stream);
    let (Ok(request), Ok(mut writer)) = (request, stream.try_clone()) else { return };
    let has_room = answered.fetch_add(1, Ordering::Relaxed) < MOST_ANSWERED;
    let refusal = match request {
        Ok(request) if has_room => site.answer(&request, &mut writer).err(),
        Ok(_) => Some(Answer::refusal("503 Service Unavailable")),
        Err(refusal) => Some(refusal),
    };
    if let Some(refusal) = refusal {
        refuse(&mut writer, refusal);
    }
    answered.fetch_sub(1, Ordering::Relaxed);
}

/// Refuses a request, and reads what is left of it: otherwise the system would drop the answer.
fn refuse(stream: &mut TcpStream, refusal: Answer) {
    let told = http::answer(stream, refusal, refusal.status.as_bytes());
    if told
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .and_then(|()| stream.set_read_timeout(Some(LAST_SPAN)))
        .is_ok()
    {
        let _ = stream.take(1 << 20).read_to_end(&mut Vec::new());
    }
}
