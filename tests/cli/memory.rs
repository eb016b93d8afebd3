//! Memory must not grow with the picture, even if the first tile is the last to come.

use std::collections::BTreeMap;
use std::fs;
use std::io::BufReader;

use image::ImageDecoder;
use titan_tests::budget::Permit;
use titan_tests::test_env::{Desk, Running};
use titan_tests::testbed::holds_within;

/// Most memory that titan and its agents may take together, in bytes.
///
/// By design none of it depends on the picture's size: the sink's group of bands takes 64 MiB at most, an agent's
/// results under way 64 MiB and a tile of 12 MB for each slot, and the executables are mapped once for each process.
/// The picture's own pixels are 192 MiB: a titan that kept them, or the results that wait for the first one, would take
/// more than this. At 65536 x 65536 the same parts have to stay below 1 GiB.
const MOST_BYTES: u64 = 176 << 20;

/// Width and height of the picture, in pixels.
const SIDE: u32 = 8192;

#[test]
fn a_picture_whose_first_tile_comes_last_is_written_in_bounded_memory() {
    let _permit = Permit::acquire(4);
    let desk = Desk::new();
    let words = format!("run mandelbrot -o big.png --size {SIDE}x{SIDE} --iterations 20 --tiles auto -j 2 -v");
    let tiles = desk.run(&format!("{words} --dry-run")).expect(0).text().lines().count();
    let mut running = Running::start(desk.titan(&words).env(titan_agent::faults::VARIABLE, desk.block("0")));
    let mut peaks = BTreeMap::<u32, u64>::new();
    let ended = holds_within(std::time::Duration::from_secs(60), || {
        let pids = desk.processes().into_iter().map(|(pid, _)| pid);
        for (pid, bytes) in pids.filter_map(|pid| Some((pid, peak_of(pid)?))) {
            peaks.insert(pid, bytes);
        }
        if running.stderr().matches(": done in ").count() == tiles - 1 {
            desk.unblock();
        }
        running.has_ended()
    });
    assert!(ended, "it hangs: {}", running.stderr());
    let outcome = running.wait().expect(0);
    assert_eq!(peaks.len(), 4, "titan, the bridge, the watcher and the agent: {peaks:?}");
    let done: Vec<&str> = outcome.stderr.lines().filter(|line| line.contains(": done in ")).collect();
    assert!(done.len() >= 64, "{}", outcome.stderr);
    assert!(done[done.len() - 1].contains("task 0 on "), "{}", outcome.stderr);
    let file = BufReader::new(fs::File::open(desk.path("big.png")).unwrap());
    let decoder = image::codecs::png::PngDecoder::new(file).unwrap();
    assert_eq!(decoder.dimensions(), (SIDE, SIDE));
    let peak: u64 = peaks.values().sum();
    assert!(peak <= MOST_BYTES, "{} MiB", peak >> 20);
}

/// Peak memory of a process, in bytes.
fn peak_of(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}
