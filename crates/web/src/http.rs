//! A minimal HTTP/1.1 implementation. Each connection carries one request, which is subject to size limits and a
//! timeout.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Maximum size of the request line and headers. Requests from Titan's pages need less than 2 KiB, but a browser adds
/// the cookies of every other program on localhost: up to 180, of 4 KiB each.
const MAX_HEAD_BYTES: usize = 1 << 20;
const READ_BUFFER_BYTES: usize = 64 << 10;
const MAX_HEADERS: usize = 64;
/// Maximum size of a request body. The explorer's largest request holds two points in the complex plane, each with up to 10,000
/// digits per coordinate.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Time limit for receiving a complete request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a write may block on a client that is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts of an HTTP request that the server uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HttpRequest {
    pub method: String,
    pub path: String,
    /// The `Host` header, or an empty string if there is none.
    pub host: String,
    /// The `Origin` header, if present.
    pub origin: Option<String>,
    pub body: Vec<u8>,
}

impl HttpRequest {
    /// Returns `true` for GET and HEAD.
    pub fn is_read_only(&self) -> bool {
        matches!(self.method.as_str(), "GET" | "HEAD")
    }

    /// Like [`send_response`], but omits the body if this is a HEAD request.
    pub fn respond(&self, stream: &mut TcpStream, head: ResponseHead, body: &[u8]) -> io::Result<()> {
        if self.method == "HEAD" {
            write(stream, head.format(body.len()).as_bytes())
        } else {
            send_response(stream, head, body)
        }
    }
}

/// The status and content type of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResponseHead {
    pub status: &'static str,
    pub content_type: &'static str,
}

impl ResponseHead {
    /// The head of a successful streaming response.
    pub const STREAM: Self = Self { status: "200 OK", content_type: "application/octet-stream" };

    pub const fn error(status: &'static str) -> Self {
        Self { status, content_type: "text/plain; charset=utf-8" }
    }

    fn format(self, content_length: usize) -> String {
        let Self { status, content_type } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {content_length}\r\n{COMMON_HEADERS}\r\n"
        )
    }
}

/// The headers of every response. They disable caching, framing and referrers, and prevent the page from loading
/// resources from other origins.
const COMMON_HEADERS: &str = "Connection: close\r\nCache-Control: no-store\r\nReferrer-Policy: no-referrer\r\nX-Content-Type-Options: nosniff\r\n\
    X-Frame-Options: DENY\r\nCross-Origin-Resource-Policy: same-origin\r\nCross-Origin-Opener-Policy: same-origin\r\n\
    Content-Security-Policy: default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' blob: data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'\r\n";

/// Reads a request. On failure, returns the error response to send.
pub(super) fn read_request(stream: &mut TcpStream) -> Result<HttpRequest, ResponseHead> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut received = Vec::new();
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        let remaining_time = deadline.saturating_duration_since(Instant::now());
        let result = if remaining_time.is_zero() {
            Ok(0)
        } else {
            stream.set_read_timeout(Some(remaining_time)).and_then(|()| stream.read(&mut buffer))
        };
        match result {
            Ok(len @ 1..) => received.extend(&buffer[..len]),
            _ => return Err(ResponseHead::error("408 Request Timeout")),
        }
        if let Some(request) = parse_request(&received)? {
            return Ok(request);
        }
    }
}

/// Parses a request from the bytes received so far. Returns `None` if the request is incomplete.
fn parse_request(bytes: &[u8]) -> Result<Option<HttpRequest>, ResponseHead> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let bad_request = ResponseHead::error("400 Bad Request");
    let mut head = httparse::Request::new(&mut headers);
    let body_offset = match head.parse(bytes) {
        Ok(httparse::Status::Complete(body_offset)) if body_offset <= MAX_HEAD_BYTES => body_offset,
        Ok(httparse::Status::Partial) if bytes.len() <= MAX_HEAD_BYTES => return Ok(None),
        Ok(_) => return Err(ResponseHead::error("431 Request Header Fields Too Large")),
        Err(_) => return Err(bad_request),
    };
    let mut request = HttpRequest {
        method: head.method.unwrap_or_default().to_owned(),
        path: head.path.unwrap_or_default().to_owned(),
        ..HttpRequest::default()
    };
    let mut content_length = 0;
    for header in head.headers.iter() {
        // Only the headers that are used must be UTF-8. A cookie can be in any encoding.
        let value = std::str::from_utf8(header.value).map(str::trim).map_err(|_| bad_request);
        match header.name.to_ascii_lowercase().as_str() {
            "host" if !request.host.is_empty() => return Err(bad_request),
            "host" => value?.clone_into(&mut request.host),
            "origin" => request.origin = Some(value?.to_owned()),
            "content-length" => content_length = value?.parse().map_err(|_| bad_request)?,
            "transfer-encoding" => return Err(ResponseHead::error("411 Length Required")),
            _ => {}
        }
    }
    if content_length > MAX_BODY_BYTES {
        return Err(ResponseHead::error("413 Content Too Large"));
    }
    let body = bytes[body_offset..].get(..content_length);
    Ok(body.map(|body| HttpRequest { body: body.to_vec(), ..request }))
}

/// Returns the decoded value of a parameter in a URL's query, which is the text after the question mark.
pub fn query_parameter(query: &str, name: &str) -> Option<String> {
    let encoded = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?.replace('+', " ");
    let mut pieces = encoded.split('%');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

/// Writes the head of a streaming response, whose body ends when the connection closes.
pub fn start_response(stream: &mut TcpStream, ResponseHead { status, content_type }: ResponseHead) -> io::Result<()> {
    write(stream, format!("HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n{COMMON_HEADERS}\r\n").as_bytes())
}

/// Writes a complete response.
pub fn send_response(stream: &mut TcpStream, head: ResponseHead, body: &[u8]) -> io::Result<()> {
    write(stream, &[head.format(body.len()).as_bytes(), body].concat())
}

/// Writes all of `bytes`. Fails if the client stops reading for [`WRITE_TIMEOUT`].
pub fn write(stream: &mut TcpStream, bytes: &[u8]) -> io::Result<()> {
    stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    stream.write_all(bytes)
}

/// Returns an error if the client has disconnected.
pub fn check_connected(stream: &TcpStream) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let peek_result = stream.peek(&mut [0]);
    stream.set_nonblocking(false)?;
    match peek_result {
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
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_request(&bytes);
        }
    }

    #[test]
    fn query_parameters_are_percent_decoded() {
        let query = "idle=1&id=sim%3A3&text=gr%C3%B6+%2B%26&short=%4&invalid=%ff";
        let values = ["id", "text", "short", "invalid", "absent"].map(|name| query_parameter(query, name));
        assert_eq!(values, [Some("sim:3".to_owned()), Some("grö +&".to_owned()), None, None, None]);
    }

    #[test]
    fn request_parses_only_when_complete() {
        let bytes =
            b"POST /x HTTP/1.1\r\nHost: localhost:1\r\nOrigin: http://localhost:1\r\nContent-Length: 3\r\n\r\nabc";
        for prefix_len in 0..bytes.len() {
            assert_eq!(parse_request(&bytes[..prefix_len]), Ok(None), "{prefix_len}");
        }
        let request = parse_request(bytes).unwrap().unwrap();
        assert_eq!(
            (request.method.as_str(), request.path.as_str(), request.host.as_str()),
            ("POST", "/x", "localhost:1")
        );
        assert_eq!((request.origin.as_deref(), &request.body[..]), (Some("http://localhost:1"), &b"abc"[..]));
    }

    #[test]
    fn oversized_or_malformed_requests_are_rejected() {
        let error_status = |text: &str| parse_request(text.as_bytes()).unwrap_err().status;
        assert!(error_status(&format!("GET /{} HTTP/1.1\r\n", "x".repeat(MAX_HEAD_BYTES))).starts_with("431"));
        assert!(error_status("GET / HTTP/1.1\r\nContent-Length: 99999999\r\n\r\n").starts_with("413"));
        assert!(error_status("GET / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n").starts_with("411"));
        assert!(error_status("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n").starts_with("400"));
        assert!(error_status("\0\0\0").starts_with("400"));
    }
}
