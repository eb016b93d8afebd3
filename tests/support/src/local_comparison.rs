//! Checks that remote hosts produce the same bytes as a local run. Every kind of host must pass this check.

use std::fs;
use std::path::Path;

use crate::test_env::ProcessOutput;

/// Asserts that the hosts selected by `hosts_option` produce the same image and the same `titan map --trc` output files
/// as the local machine.
///
/// `run_titan` must run titan in `work_dir`.
#[track_caller]
pub fn assert_matches_local_run(work_dir: &Path, hosts_option: &str, run_titan: impl Fn(&[&str]) -> ProcessOutput) {
    let read = |name: &str| fs::read(work_dir.join(name)).expect("failed to read an output file");
    let input: Vec<u8> = (0..=u8::MAX).cycle().take(300_000).collect();
    fs::write(work_dir.join("an input.bin"), &input).expect("the directory is writable");
    for (hosts_option, name) in [("--local=1", "local"), (hosts_option, "remote")] {
        run_titan(&["run", "mandelbrot", "--size=320x200", "-o", &format!("{name}.png"), hosts_option])
            .assert_exit_code(0);
        let output_pattern = format!("{{.}}.{name}");
        let script = format!("cat {{}} {{}} >{{.}}.{name}");
        run_titan(&["map", hosts_option, "--trc", &output_pattern, "-s", &script, ":::", "an input.bin", "local.png"])
            .assert_exit_code(0);
        assert!(read(&format!("an input.{name}")) == input.repeat(2), "the {name} output differs");
        assert!(read(&format!("local.{name}")) == read("local.png").repeat(2), "the {name} output differs");
    }
    assert!(read("remote.png") == read("local.png"), "the images differ");
}
