//! The one comparison with a local run that every kind of host has to pass.

use std::fs;
use std::path::Path;

use crate::test_env::Outcome;

/// Asserts that `hosts`, an option, gives the same image and the same files of `titan map --trc` as the local machine.
///
/// `titan` runs Titan in `directory`.
#[track_caller]
pub fn assert_same_bytes(directory: &Path, hosts: &str, titan: impl Fn(&[&str]) -> Outcome) {
    let read = |name: &str| fs::read(directory.join(name)).expect("Titan has written the file");
    let input: Vec<u8> = (0..=u8::MAX).cycle().take(300_000).collect();
    fs::write(directory.join("an input.bin"), &input).expect("the directory is writable");
    for (hosts, name) in [("--local=1", "local"), (hosts, "remote")] {
        titan(&["run", "mandelbrot", "--size=320x200", "-o", &format!("{name}.png"), hosts]).expect(0);
        let output = format!("{{.}}.{name}");
        let script = format!("cat {{}} {{}} >{{.}}.{name}");
        titan(&["map", hosts, "--trc", &output, "-s", &script, ":::", "an input.bin", "local.png"]).expect(0);
        assert!(read(&format!("an input.{name}")) == input.repeat(2), "the {name} output differs");
        assert!(read(&format!("local.{name}")) == read("local.png").repeat(2), "the {name} output differs");
    }
    assert!(read("remote.png") == read("local.png"), "the images differ");
}
