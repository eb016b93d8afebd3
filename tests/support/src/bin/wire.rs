//! A fault-injecting proxy between this process's stdio and a TCP address or a child process.
//!
//! - `wire delay MS ADDRESS:PORT` delays all data by `MS` milliseconds. Tests use it as an ssh `ProxyCommand`.
//! - `wire damage DIR PROGRAM ARGUMENT…` corrupts data on demand. Creating a file named `there` in `DIR` flips one bit
//!   of the program's input, and creating one named `back` flips one bit of its output. The file is then removed.

use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Maximum number of bytes per read.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks that wait for their delay to expire.
const MAX_QUEUED_CHUNKS: usize = 1 << 10;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match &args[..] {
        ["delay", delay_ms, address] => proxy_with_delay(delay_ms.parse().unwrap_or_default(), address),
        ["damage", trigger_dir, program, program_args @ ..] => {
            proxy_with_corruption(Path::new(trigger_dir), program, program_args)
        }
        _ => Err(io::Error::other("wire delay MS ADDRESS:PORT, or wire damage FOLDER PROGRAM ARGUMENT…")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("wire: {error}");
            ExitCode::FAILURE
        }
    }
}

fn proxy_with_delay(delay_ms: u64, address: &str) -> io::Result<()> {
    let delay = Duration::from_millis(delay_ms);
    let socket_writer = TcpStream::connect(address)?;
    socket_writer.set_nodelay(true)?;
    let socket_reader = socket_writer.try_clone()?;
    thread::spawn(move || {
        let _ = copy_with_delay(io::stdin(), &socket_writer, delay);
        let _ = socket_writer.shutdown(Shutdown::Write);
    });
    copy_with_delay(socket_reader, io::stdout().lock(), delay)
}

/// Copies `reader` to `writer`, delaying each chunk by `delay`.
fn copy_with_delay(mut reader: impl Read + Send, mut writer: impl Write, delay: Duration) -> io::Result<()> {
    let (sender, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_QUEUED_CHUNKS);
    thread::scope(|scope| {
        scope.spawn(move || {
            for_each_chunk(&mut reader, |chunk| {
                sender.send((Instant::now() + delay, chunk.to_vec())).map_err(io::Error::other)
            })
        });
        for (send_time, chunk) in chunks {
            thread::sleep(send_time.saturating_duration_since(Instant::now()));
            writer.write_all(&chunk).and_then(|()| writer.flush())?;
        }
        Ok(())
    })
}

fn proxy_with_corruption(trigger_dir: &Path, program: &str, program_args: &[&str]) -> io::Result<()> {
    let mut child = Command::new(program).args(program_args).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let child_stdin = child.stdin.take();
    let child_stdout = child.stdout.take();
    let input_trigger_file = trigger_dir.join("there");
    thread::spawn(move || {
        child_stdin.map(|child_stdin| copy_with_corruption(io::stdin().lock(), child_stdin, &input_trigger_file))
    });
    let result = child_stdout.map_or(Ok(()), |child_stdout| {
        copy_with_corruption(child_stdout, io::stdout().lock(), &trigger_dir.join("back"))
    });
    child.wait()?;
    result
}

/// Copies `reader` to `writer`. Whenever `trigger_file` exists, removes it and flips a bit in the middle of the next
/// chunk.
fn copy_with_corruption(mut reader: impl Read, mut writer: impl Write, trigger_file: &Path) -> io::Result<()> {
    for_each_chunk(&mut reader, |chunk| {
        if fs::remove_file(trigger_file).is_ok() {
            chunk[chunk.len() / 2] ^= 1;
        }
        writer.write_all(chunk).and_then(|()| writer.flush())
    })
}

fn for_each_chunk(reader: &mut impl Read, mut handle_chunk: impl FnMut(&mut [u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match reader.read(&mut buffer)? {
            0 => return Ok(()),
            length => handle_chunk(&mut buffer[..length])?,
        }
    }
}
