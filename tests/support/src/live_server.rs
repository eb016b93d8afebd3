//! Sends requests to `titan report --serve`, without a browser.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::explore_page::spawn_explorer;
use crate::test_env::{TestEnv, TestProcess};
use crate::testbed::Signal;

/// The server of the latest batch's live page.
pub struct LiveServer {
    /// The host and the port.
    pub address: String,
    /// The path of the page, with its final slash.
    pub root: String,
    process: TestProcess,
}

impl LiveServer {
    /// Starts the server, which runs until the value is dropped.
    pub fn start(env: &TestEnv) -> Self {
        let (process, url) = spawn_explorer(&mut env.titan_command("report --serve --no-open"));
        let (address, token) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
        Self { address: address.to_owned(), root: format!("/{token}"), process }
    }

    /// Interrupts the server, which then removes its temporary files.
    pub fn stop(mut self) {
        self.process.send_signal(Signal::INT);
        self.process.wait().assert_exit_code(130);
    }

    /// Returns the head and the body of the response.
    pub fn request(&self, request_line: &str, host: &str, cookie: &[u8]) -> (String, String) {
        let (head, body) = self.request_bytes(request_line, host, cookie);
        (head, String::from_utf8(body).unwrap())
    }

    fn request_bytes(&self, request_line: &str, host: &str, cookie: &[u8]) -> (String, Vec<u8>) {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        let head = format!("{request_line} HTTP/1.1\r\nHost: {host}\r\nCookie: other=");
        stream.write_all(&[head.as_bytes(), cookie, b"\r\n\r\n"].concat()).unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        let head_bytes = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap();
        (String::from_utf8_lossy(&response[..head_bytes]).into_owned(), response.split_off(head_bytes + 4))
    }

    /// Returns the body at `route`, which is relative to the page.
    pub fn get_bytes(&self, route: &str) -> Vec<u8> {
        self.request_bytes(&format!("GET {}{route}", self.root), &self.address, b"").1
    }

    /// Like [`Self::get_bytes`], for text.
    pub fn get(&self, route: &str) -> String {
        String::from_utf8(self.get_bytes(route)).unwrap()
    }

    /// Like [`Self::get_bytes`], for JSON.
    pub fn get_json(&self, route: &str) -> Value {
        serde_json::from_str(&self.get(route)).unwrap()
    }
}
