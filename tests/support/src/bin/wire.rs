//! A proxy that delays or corrupts data.
//!
//! - `wire link MS TAP TAP` passes packets between two existing TAP devices, and delays each by `MS` milliseconds.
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
const MAX_QUEUED_CHUNKS: usize = 1 << 14;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match &args[..] {
        ["delay", delay_ms, address] => proxy_with_delay(delay_ms.parse().unwrap_or_default(), address),
        #[cfg(target_os = "linux")]
        ["link", delay_ms, first, second] => link_with_delay(delay_ms.parse().unwrap_or_default(), [first, second]),
        ["damage", trigger_dir, program, program_args @ ..] => {
            proxy_with_corruption(Path::new(trigger_dir), program, program_args)
        }
        _ => Err(io::Error::other(
            "wire link MS TAP TAP, wire delay MS ADDRESS:PORT, or wire damage DIR PROGRAM ARGUMENT…",
        )),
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

/// Prints a line once both devices are open. Each read from a TAP device returns one packet, and each write sends one.
#[cfg(target_os = "linux")]
fn link_with_delay(delay_ms: u64, device_names: [&str; 2]) -> io::Result<()> {
    let delay = Duration::from_millis(delay_ms);
    let (first, second) = (open_tap(device_names[0])?, open_tap(device_names[1])?);
    println!("ready");
    thread::scope(|scope| {
        scope.spawn(|| copy_with_delay(&first, &second, delay));
        copy_with_delay(&second, &first, delay)
    })
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "no dependency wraps this ioctl")]
fn open_tap(name: &str) -> io::Result<fs::File> {
    use std::os::fd::AsRawFd;

    let device = fs::File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut ifr_name = [0; libc::IFNAMSIZ];
    for (slot, byte) in ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(name.bytes()) {
        *slot = byte as libc::c_char;
    }
    let ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
    let mut request = libc::ifreq { ifr_name, ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_flags } };
    // SAFETY: the descriptor is open, and `TUNSETIFF` accesses only the `ifreq`, which outlives the call.
    let status = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    if status == 0 { Ok(device) } else { Err(io::Error::last_os_error()) }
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
