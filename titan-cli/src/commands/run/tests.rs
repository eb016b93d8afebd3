//! Tests that `titan run` rejects invalid option values before it creates a batch.

use super::*;
use crate::commands::{Cli, CliCommand, parser};

/// Asserts that `titan run mandelbrot ARGS` fails with a usage error that contains all `expected_texts`.
#[track_caller]
fn assert_rejected(args: &str, expected_texts: &[&str]) {
    let (code, message) = match parser::parse(format!("titan run mandelbrot {args}").split(' ').map(Into::into)) {
        Err(error) => (u8::try_from(error.exit_code()).unwrap(), error.to_string()),
        Ok(Cli { command: Some(CliCommand::Run(run_args)), .. }) => {
            let Err(error) = plan_batch(&run_args) else { panic!("{args} was accepted") };
            (error.code, error.render().unwrap())
        }
        Ok(_) => panic!("{args} selects another command"),
    };
    assert!(code == exit::USAGE && message.starts_with("error: "), "exit code {code}: {message}");
    for text in expected_texts {
        assert!(message.contains(text), "no '{text}' in: {message}");
    }
}

#[test]
fn rejects_invalid_width() {
    assert_rejected("--width 1e-6000", &["--width", "below the minimum of 1e-5000", "hint:"]);
    for width in ["0", "-3", "nan", "inf", "1e7"] {
        assert_rejected(&format!("--width {width}"), &["--width", "positive", "hint:"]);
    }
    assert_rejected("--width wide", &["--width", "'wide'", "hint:"]);
}

#[test]
fn rejects_empty_oversized_or_malformed_size() {
    for size in ["0x10", "10x0", "0x0", "2000000x10", "10x2000000", "4294967295x4294967295"] {
        assert_rejected(&format!("--size {size}"), &["--size", "pixels", "hint:"]);
    }
    // Each side is within its limit, but the total number of pixels is not.
    assert_rejected("--size 1000000x1000000", &["--size", "131072x131072"]);
    for size in ["12", "x", "-4x4", "4x4x4", "99999999999999999999x1", "4.5x4"] {
        assert_rejected(&format!("--size {size}"), &["--size", &format!("'{size}'"), "4096x4096"]);
    }
}

#[test]
fn rejects_invalid_iterations_and_center() {
    // Each error includes an example of a valid value.
    for iterations in ["0", "4294967295", "-5", "many"] {
        assert_rejected(&format!("--iterations {iterations}"), &["--iterations", "1000"]);
    }
    for center in ["1", "1,", "a,b", "nan,0", "0,inf", "1e9,0"] {
        assert_rejected(&format!("--center {center}"), &["--center", "-0.746,0.102"]);
    }
}

#[test]
fn rejects_invalid_tile_grid() {
    assert_rejected("--size 16x16 --tiles 17x2", &["--tiles", "17x2", "16x16", "--tiles auto"]);
    assert_rejected("--size 16x16 --tiles 0x2", &["--tiles", "--tiles auto"]);
    assert_rejected("--size 4096x4096 --tiles 4096x4096", &["--tiles", "--tiles auto"]);
    assert_rejected("--tiles many", &["--tiles", "'many'", "auto"]);
}

#[test]
fn unknown_name_error_suggests_closest_match() {
    assert_rejected("--view seahorze", &["--view", "'seahorse'"]);
    assert_rejected("--palette fir", &["--palette", "'fire'"]);
    assert_rejected("--policy least-loded", &["--policy", "'least-loaded'"]);
    assert_rejected("--progress bars", &["--progress", "'bar'"]);
    assert_rejected("--sizes 1x1", &["--size"]);
    assert_rejected("--view nowhere", &["full", "titan", "seahorse", "elephant", "spiral", "minibrot"]);
}

#[test]
fn rejects_invalid_host_list() {
    for (hosts, message) in [
        ("a,,b", "empty host"),
        (",", "empty host"),
        ("a,a", "twice"),
        (":,:", "twice"),
        ("0/a", "slots"),
        ("4/", "missing the host"),
        ("-oProxyCommand=x", "starts with '-'"),
        ("a:99999", "port"),
        ("me@", "host"),
        ("[::1", "]"),
    ] {
        assert_rejected(&format!("--hosts={hosts}"), &["--hosts", message]);
    }
    assert_rejected("--cluster nofile.toml", &["nofile.toml", "hint:"]);
}

#[test]
fn rejects_invalid_slot_and_agent_counts() {
    assert_rejected("-j0", &["--jobs", "concurrent tasks must be at least 1"]);
    assert_rejected("-j 0%", &["--jobs"]);
    assert_rejected("--slots many", &["--jobs", "50%"]);
    assert_rejected("-j 999999", &["--jobs"]);
    assert_rejected("--local=0", &["--local", "1 to"]);
    assert_rejected("--local=99999", &["--local", "1 to"]);
    assert_rejected("--local=many", &["--local", "a number of agents"]);
}
