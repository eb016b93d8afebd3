//! Makes the Python package `titan_batch` and its dependency importable.

use std::path::{Path, PathBuf};
use std::process::Command;

use titan_prerequisites::{require, require_programs};

use crate::program::titan_path;

/// Returns the root of the repository.
pub fn checkout_dir() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are in the checkout")
}

/// Returns shell commands after which `python3` can import the package and find this build of Titan. Returns `None` if
/// the test is skipped.
pub fn activation_script() -> Option<String> {
    let cloudpickle = require_programs(&["python3"]).then(find_cloudpickle)?;
    if !require(cloudpickle.is_some(), "Python 3.9 or later with cloudpickle 3 (pip install cloudpickle)") {
        return None;
    }
    Some(format!(
        "export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH='{}/python:{}' PATH='{}':\"$PATH\"",
        checkout_dir().display(),
        cloudpickle?.display(),
        titan_path().parent()?.display()
    ))
}

/// Returns the entry of `sys.path` for cloudpickle: the wheel that `.ci/run` downloads, or an installed copy.
fn find_cloudpickle() -> Option<PathBuf> {
    let wheels = std::env::var_os("TITAN_TEST_WHEELS").and_then(|dir| std::fs::read_dir(dir).ok());
    let mut wheels = wheels.into_iter().flatten().flatten();
    if let Some(wheel) = wheels.find(|wheel| wheel.file_name().to_string_lossy().starts_with("cloudpickle-")) {
        return Some(wheel.path());
    }
    let script = "import cloudpickle as c, sys; assert sys.version_info >= (3, 9) and c.__version__ >= '3'; \
                  print(c.__path__[0], end='')";
    let output = Command::new("python3").args(["-c", script]).output().ok().filter(|output| output.status.success())?;
    Some(Path::new(std::str::from_utf8(&output.stdout).ok()?).parent()?.to_owned())
}
