//! Checks that remote hosts produce the same bytes as a local run. Every kind of host must pass this check.

use std::fs;
use std::path::Path;

use crate::test_env::ProcessOutput;

/// Asserts that the hosts selected by `remote_hosts_option` produce the same rendered image and the same `titan map`
/// output files as the local machine.
///
/// `run_titan` must run titan in `work_dir`.
#[track_caller]
pub fn assert_matches_local_run(
    work_dir: &Path,
    remote_hosts_option: &str,
    run_titan: impl Fn(&[&str]) -> ProcessOutput,
) {
    let read = |name: &str| fs::read(work_dir.join(name)).expect("failed to read an output file");
    let input: Vec<u8> = (0..=u8::MAX).cycle().take(300_000).collect();
    fs::write(work_dir.join("an input.bin"), &input).expect("the directory is writable");
    for (hosts_option, location) in [("--local=1", "local"), (remote_hosts_option, "remote")] {
        run_titan(&["run", "mandelbrot", "--size=320x200", "-o", &format!("{location}.png"), hosts_option])
            .assert_exit_code(0);
        // In these templates, `{}` is the input file and `{.}` is its name without the extension. `--trc` transfers the
        // input to the host, returns the output file, and cleans up.
        let output_pattern = format!("{{.}}.{location}");
        let script = format!("cat {{}} {{}} >{{.}}.{location}");
        run_titan(&["map", hosts_option, "--trc", &output_pattern, "-s", &script, ":::", "an input.bin", "local.png"])
            .assert_exit_code(0);
        assert!(read(&format!("an input.{location}")) == input.repeat(2), "the {location} output differs");
        assert!(read(&format!("local.{location}")) == read("local.png").repeat(2), "the {location} output differs");
    }
    assert!(read("remote.png") == read("local.png"), "the images differ");
}
