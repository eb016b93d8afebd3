//! Reads one request from a connection, and writes the answer. Each connection has one request, which has bounds in length and time.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Most bytes of a request's head. The page's own are shorter than 2 KiB.
const MOST_HEAD_BYTES: usize = 16 << 10;
/// Most headers of a request.
const MOST_HEADERS: usize = 64;
/// Most bytes of a request's body: two centres with ten thousand digits for each part.
const MOST_BODY_BYTES: usize = 64 << 10;
/// Time in which a request has to be there.
const REQUEST_SPAN: Duration = Duration::from_secs(10);
/// Longest wait for a reader that takes nothing.
const WRITE_SPAN: Duration = Duration::from_secs(30);

/// A request, as far as anybody here looks at it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) host: String,
    /// Page that has made the request, if the browser says so.
    pub(super) origin: Option<String>,
    pub(super) body: Vec<u8>,
}

/// The head of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) status: &'static str,
    pub(super) kind: &'static str,
}

impl Answer {
    pub(super) const STREAM: Self = Self { status: "200 OK", kind: "application/octet-stream" };

    pub(super) const fn refusal(status: &'static str) -> Self {
        Self { status, kind: "text/plain; charset=utf-8" }
    }
}

/// What every answer says. Nobody may keep it, show it inside another page, or learn from where links lead; and the page gets nothing from
/// anywhere else.
const HEADERS: &str = "Connection: close\r\nCache-Control: no-store\r\nReferrer-Policy: no-referrer\r\nX-Content-Type-Options: nosniff\r\n\
    X-Frame-Options: DENY\r\nCross-Origin-Resource-Policy: same-origin\r\nCross-Origin-Opener-Policy: same-origin\r\n\
    Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' blob: data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n";

/// Reads a request. The error is the answer to it.
pub(super) fn read(stream: &mut TcpStream) -> Result<Request, Answer> {
    let end = Instant::now() + REQUEST_SPAN;
    let mut bytes = Vec::new();
    let mut piece = [0; 4096];
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let read = if left.is_zero() {
            Ok(0)
        } else {
            stream.set_read_timeout(Some(left)).and_then(|()| stream.read(&mut piece))
        };
        match read {
            Ok(count @ 1..) => bytes.extend(&piece[..count]),
            _ => return Err(Answer::refusal("408 Request Timeout")),
        }
        if let Some(request) = parse(&bytes)? {
            return Ok(request);
        }
    }
}

/// Reads a request from the bytes that have come so far. None: more must come.
fn parse(bytes: &[u8]) -> Result<Option<Request>, Answer> {
    let mut headers = [httparse::EMPTY_HEADER; MOST_HEADERS];
    let bad = Answer::refusal("400 Bad Request");
    let mut head = httparse::Request::new(&mut headers);
    let start = match head.parse(bytes) {
        Ok(httparse::Status::Complete(start)) if start <= MOST_HEAD_BYTES => start,
        Ok(httparse::Status::Partial) if bytes.len() <= MOST_HEAD_BYTES => return Ok(None),
        Ok(_) => return Err(Answer::refusal("431 Request Header Fields Too Large")),
        Err(_) => return Err(bad),
    };
    let mut request = Request {
        method: head.method.unwrap_or_default().to_owned(),
        path: head.path.unwrap_or_default().to_owned(),
        ..Request::default()
    };
    let mut length = 0;
    for header in head.headers.iter() {
        let value = std::str::from_utf8(header.value).map_err(|_| bad)?.trim();
        match header.name.to_ascii_lowercase().as_str() {
            "host" if !request.host.is_empty() => return Err(bad),
            "host" => value.clone_into(&mut request.host),
            "origin" => request.origin = Some(value.to_owned()),
            "content-length" => length = value.parse().map_err(|_| bad)?,
            "transfer-encoding" => return Err(Answer::refusal("411 Length Required")),
            _ => {}
        }
    }
    if length > MOST_BODY_BYTES {
        return Err(Answer::refusal("413 Content Too Large"));
    }
    let body = bytes[start..].get(..length);
    Ok(body.map(|body| Request { body: body.to_vec(), ..request }))
}

/// Begins an answer whose end is the connection's.
pub(super) fn begin(stream: &mut TcpStream, Answer { status, kind }: Answer) -> io::Result<()> {
    write(stream, format!("HTTP/1.1 {status}\r\nContent-Type: {kind}\r\n{HEADERS}\r\n").as_bytes())
}

/// Writes a whole answer.
pub(super) fn answer(stream: &mut TcpStream, Answer { status, kind }: Answer, body: &[u8]) -> io::Result<()> {
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\n{HEADERS}\r\n");
    write(stream, &[head.as_bytes(), body].concat())
}

/// Writes to a reader that takes something at least now and then.
pub(super) fn write(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    stream.set_write_timeout(Some(WRITE_SPAN))?;
    stream.write_all(bytes)
}

/// Fails if the reader has left.
pub(super) fn check_reader(stream: &TcpStream) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let seen = stream.peek(&mut [0]);
    stream.set_nonblocking(false)?;
    match seen {
        Ok(0) => Err(io::ErrorKind::BrokenPipe.into()),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse(&bytes);
        }
    }

    #[test]
    fn a_request_is_read_when_all_of_it_is_there() {
        let whole =
            b"POST /x HTTP/1.1\r\nHost: localhost:1\r\nOrigin: http://localhost:1\r\nContent-Length: 3\r\n\r\nabc";
        for end in 0..whole.len() {
            assert_eq!(parse(&whole[..end]), Ok(None), "{end}");
        }
        let request = parse(whole).unwrap().unwrap();
        assert_eq!(
            (request.method.as_str(), request.path.as_str(), request.host.as_str()),
            ("POST", "/x", "localhost:1")
        );
        assert_eq!((request.origin.as_deref(), &request.body[..]), (Some("http://localhost:1"), &b"abc"[..]));
    }

    #[test]
    fn what_is_too_long_or_unclear_is_refused() {
        let status = |text: &str| parse(text.as_bytes()).unwrap_err().status;
        assert!(status(&format!("GET /{} HTTP/1.1\r\n", "x".repeat(20_000))).starts_with("431"));
        assert!(status("GET / HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n").starts_with("413"));
        assert!(status("GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n").starts_with("411"));
        assert!(status("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n").starts_with("400"));
        assert!(status("\0\0\0").starts_with("400"));
    }
}
