//! Formats the command line that is stored with a new batch.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use titan_config::templates::shell;
use titan_config::text::{printable, truncate_chars};

use crate::background;

/// Maximum length of the stored command line.
const MAX_COMMAND_LINE_CHARS: usize = 500;

/// Returns the command line of this process, redacted and truncated for display in batch listings.
pub(crate) fn redacted_command_line() -> String {
    let args: Vec<Vec<u8>> = background::user_args().skip(1).map(OsString::into_vec).collect();
    let line = shell::join_quoted(&[&[b"titan".to_vec()], &redact_env_values(&args)[..]].concat());
    truncate_chars(&printable(&String::from_utf8_lossy(&line)), MAX_COMMAND_LINE_CHARS)
}

/// Replaces the value of each `--env NAME=VALUE` with an ellipsis, because it may be a secret.
fn redact_env_values(args: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut redacted = args.to_vec();
    let mut follows_env_flag = false;
    for arg in &mut redacted {
        // The name starts the argument after `--env`, or follows the 6 bytes of `--env=`.
        let name_start = if follows_env_flag { Some(0) } else { arg.starts_with(b"--env=").then_some(6) };
        let value_start = name_start
            .and_then(|name_start| Some(name_start + 1 + arg[name_start..].iter().position(|byte| *byte == b'=')?));
        if let Some(value_start) = value_start {
            arg.truncate(value_start);
            arg.extend("…".bytes());
        }
        follows_env_flag = arg == b"--env";
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_values_are_redacted() {
        let args = ["map", "--env", "A=hunter2", "--env=B=hunter2", "--env", "HOME", "x=y", ":::", "C=c"];
        let redacted = redact_env_values(&args.map(|arg| arg.as_bytes().to_vec()));
        let redacted: Vec<_> = redacted.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        assert_eq!(redacted, ["map", "--env", "A=…", "--env=B=…", "--env", "HOME", "x=y", ":::", "C=c"]);
    }
}
