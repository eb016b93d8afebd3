//! Tests that memory usage does not grow with the image size, even if the first tile finishes last.

use std::collections::BTreeMap;
use std::fs;
use std::io::BufReader;

use image::ImageDecoder;
use titan_tests::budget::BudgetPermit;
use titan_tests::test_env::{TestEnv, TestProcess};
use titan_tests::testbed::poll_until;

/// Limit on the sum of the peak memory usage of titan and its agent processes.
///
/// By design, memory usage is independent of the image size. The image writer buffers at most 64 MiB of pixel rows. An
/// agent holds at most 64 MiB of in-flight results, plus one 12 MB tile per slot. Each process also maps its
/// executable. Even for a 65536 x 65536 image, these amounts must add up to less than 1 GiB.
///
/// The image in this test has 192 MiB of pixel data. Titan would therefore exceed the limit if it buffered the entire
/// image, or all tiles that finish before the first one.
const MAX_MEMORY_BYTES: u64 = 176 << 20;

/// Width and height of the image.
const IMAGE_SIZE_PIXELS: u32 = 8192;

#[test]
#[ignore = "slow; .ci/full runs it"]
fn memory_is_bounded_when_first_tile_finishes_last() {
    let _permit = BudgetPermit::acquire(4);
    let env = TestEnv::new();
    let args = format!(
        "run mandelbrot -o big.png --size {IMAGE_SIZE_PIXELS}x{IMAGE_SIZE_PIXELS} --iterations 20 --tiles auto -j 2 -v"
    );
    // A dry run prints one line per tile.
    let tile_count = env.run_titan(&format!("{args} --dry-run")).assert_exit_code(0).stdout_text().lines().count();
    // Block the first tile until all others have completed, and sample the memory usage until titan exits.
    let mut process = TestProcess::spawn(env.titan_command(&args).env(titan_faults::VARIABLE, env.blocking_fault("0")));
    let mut peak_bytes_by_pid = BTreeMap::<u32, u64>::new();
    let has_exited = poll_until(std::time::Duration::from_secs(60), || {
        // This leaves out the sleep inhibitor, which only some machines have.
        let pids = env.program_pids().into_iter().filter(|pid| runs_titan_executable(*pid));
        for (pid, bytes) in pids.filter_map(|pid| Some((pid, peak_rss_bytes(pid)?))) {
            peak_bytes_by_pid.insert(pid, bytes);
        }
        if process.stderr().matches(": done in ").count() == tile_count - 1 {
            env.unblock_tasks();
        }
        process.has_exited()
    });
    assert!(has_exited, "titan did not exit: {}", process.stderr());
    let output = process.wait().assert_exit_code(0);
    assert_eq!(
        peak_bytes_by_pid.len(),
        4,
        "expected titan, the agent and the agent's two helper processes: {peak_bytes_by_pid:?}"
    );
    let completion_lines: Vec<&str> = output.stderr.lines().filter(|line| line.contains(": done in ")).collect();
    // Confirm that the intended scenario occurred: there were many tiles, and the first one finished last.
    assert!(completion_lines.len() >= 64, "{}", output.stderr);
    assert!(completion_lines[completion_lines.len() - 1].contains("task 1 on "), "{}", output.stderr);
    let file = BufReader::new(fs::File::open(env.path("big.png")).unwrap());
    let decoder = image::codecs::png::PngDecoder::new(file).unwrap();
    assert_eq!(decoder.dimensions(), (IMAGE_SIZE_PIXELS, IMAGE_SIZE_PIXELS));
    let total_peak_bytes: u64 = peak_bytes_by_pid.values().sum();
    assert!(total_peak_bytes <= MAX_MEMORY_BYTES, "{} MiB", total_peak_bytes >> 20);
}

/// Returns the peak resident set size of a process, or `None` if the process has exited.
fn peak_rss_bytes(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

fn runs_titan_executable(pid: u32) -> bool {
    let Ok(executable) = fs::read_link(format!("/proc/{pid}/exe")) else { return false };
    executable.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"titan"))
}
