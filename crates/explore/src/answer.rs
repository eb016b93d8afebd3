//! Answers requests: only those that know the secret, name this machine, and come from the page itself.

use std::fs::File;
use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use kernels::mandelbrot::views::VIEWS;
use serde_json::json;
use sha2::{Digest, Sha256};
use titan_platform::sync::lock;

use super::hosts::Hosts;
use super::http::{self, Answer, Request};
use super::minibrot;
use super::save::{Saver, Wanted};
use super::show::show;
use super::startup::{Palette, Startup};
use super::studio::Studio;
use super::view::{RequestError, View};

/// Bytes of a secret.
const SECRET_BYTES: usize = 16;
/// Names by which a browser on this machine calls it. Another name may belong to somebody who has led the browser here.
const NAMES: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// The files of the page.
const FILES: [(&str, &str, &str); 8] = [
    ("", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("explore.css", "text/css; charset=utf-8", include_str!("page/explore.css")),
    ("explore.js", "text/javascript; charset=utf-8", include_str!("page/explore.js")),
    ("camera.js", "text/javascript; charset=utf-8", include_str!("page/camera.js")),
    ("hosts.js", "text/javascript; charset=utf-8", include_str!("page/hosts.js")),
    ("layers.js", "text/javascript; charset=utf-8", include_str!("page/layers.js")),
    ("save.js", "text/javascript; charset=utf-8", include_str!("page/save.js")),
    ("number.js", "text/javascript; charset=utf-8", include_str!("page/number.js")),
];

/// All that pages can ask for.
pub(super) struct Site {
    studio: Arc<Studio>,
    secret: String,
    /// Word that leads to the page once. The system shows everybody the address that a browser is started with.
    ticket: Mutex<Option<String>>,
    place: Vec<String>,
    startup: Startup,
    pub(super) hosts: Hosts,
    pub(super) saver: Saver,
}

impl Site {
    pub(super) fn new(studio: Arc<Studio>, place: Vec<String>, startup: Startup) -> io::Result<Self> {
        let (secret, ticket) = (secret()?, Mutex::new(Some(secret()?)));
        Ok(Self { studio, secret, ticket, place, startup, hosts: Hosts::default(), saver: Saver::default() })
    }

    /// Returns the path of the page.
    pub(super) fn root(&self) -> String {
        format!("/{}/", self.secret)
    }

    /// Returns a path that leads to the page once.
    pub(super) fn path_for_once(&self) -> String {
        let ticket = lock(&self.ticket);
        format!("/once/{}", ticket.as_deref().unwrap_or_default())
    }

    /// Answers a request. An error is the refusal that is still to be told.
    pub(super) fn answer(&self, request: &Request, stream: &mut TcpStream) -> Result<(), Answer> {
        let Request { method, path, host, origin, .. } = request;
        if !NAMES.contains(&host.rsplit_once(':').map_or(host.as_str(), |(name, _)| name)) {
            return Err(Answer::refusal("421 Misdirected Request"));
        }
        let (word, rest) = path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
        if word == "once" && method == "GET" && self.take_ticket(rest) {
            self.lead_on(stream);
            return Ok(());
        }
        // Hashes are compared, so that the time tells nothing of the secret.
        if Sha256::digest(word) != Sha256::digest(&self.secret) {
            return Err(Answer::refusal("403 Forbidden"));
        }
        let is_own = origin.as_ref().is_some_and(|origin| *origin == format!("http://{host}"));
        if !is_own && (method != "GET" || origin.is_some()) {
            return Err(Answer::refusal("403 Forbidden"));
        }
        // What can't be written any more has no reader.
        let _ = match (method.as_str(), rest) {
            ("GET", "hosts") => self.hosts.tell(&self.studio, stream),
            ("GET", "places") => http::answer(stream, JSON, places().as_bytes()),
            ("GET", "startup") => http::answer(stream, JSON, self.startup.json.to_string().as_bytes()),
            ("GET", file) => match FILES.iter().find(|(name, ..)| *name == file) {
                Some((_, kind, text)) => http::answer(stream, Answer { status: "200 OK", kind }, text.as_bytes()),
                None => return Err(Answer::refusal("404 Not Found")),
            },
            ("POST", "view" | "minibrot" | "save" | "command") => {
                self.post(rest, &request.body, stream).unwrap_or_else(|error| {
                    http::answer(stream, Answer::refusal("400 Bad Request"), error.to_string().as_bytes())
                })
            }
            _ => return Err(Answer::refusal("405 Method Not Allowed")),
        };
        Ok(())
    }

    /// Answers a POST request. The inner error is a failure to send the response.
    fn post(&self, path: &str, body: &[u8], stream: &mut TcpStream) -> Result<io::Result<()>, RequestError> {
        let arguments = |palette: &Palette| [&palette.arguments[..], &self.place].concat();
        if let "save" | "command" = path {
            let wanted = Wanted::read(body)?;
            let arguments = arguments(self.startup.palette(&wanted.view.palette)?);
            return Ok(match path {
                "save" => self.saver.save(&arguments, &wanted, stream),
                _ => http::answer(stream, TEXT, wanted.command(&arguments).as_bytes()),
            });
        }
        let view = View::read(body)?;
        let palette = self.startup.palette(&view.palette)?;
        Ok(match path {
            "view" => show(&self.studio, &view, &palette.look, &arguments(palette), stream),
            _ => {
                minibrot::find(&view, stream).and_then(|found| http::answer(stream, JSON, found.to_string().as_bytes()))
            }
        })
    }

    fn take_ticket(&self, word: &str) -> bool {
        let mut ticket = lock(&self.ticket);
        ticket.take_if(|ticket| Sha256::digest(ticket) == Sha256::digest(word)).is_some()
    }

    /// Leads a browser to the page.
    fn lead_on(&self, stream: &mut TcpStream) {
        let head = format!(
            "HTTP/1.1 303 See Other\r\nLocation: {}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            self.root()
        );
        let _ = http::write(stream, head.as_bytes());
    }
}

const JSON: Answer = Answer { status: "200 OK", kind: "application/json" };
const TEXT: Answer = Answer { status: "200 OK", kind: "text/plain; charset=utf-8" };

/// Lists places that are worth a look.
fn places() -> String {
    let place = |view: &kernels::mandelbrot::views::View| json!({ "name": view.name, "center": view.center, "width": view.width, "iterations": view.iterations });
    serde_json::Value::Array(VIEWS.iter().map(place).collect()).to_string()
}

/// Makes a word that nobody guesses.
fn secret() -> io::Result<String> {
    let mut bytes = [0; SECRET_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
