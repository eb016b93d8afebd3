//! Formats the command line that is stored with a new batch.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use titan_config::templates::shell;
use titan_config::text::{printable, truncate_chars};

use crate::background;

/// Maximum length of the stored command line.
const MAX_COMMAND_LINE_CHARS: usize = 500;

/// Returns the command line of this process, redacted and truncated for display in batch listings. The values of
/// `private_variables` are among the redacted ones.
pub(crate) fn redacted_command_line(private_variables: &BTreeSet<String>) -> String {
    let args: Vec<Vec<u8>> = background::user_args().skip(1).map(OsString::into_vec).collect();
    let line = shell::join_quoted(&[&[b"titan".to_vec()], &redact(&args, private_variables)[..]].concat());
    truncate_chars(&printable(&String::from_utf8_lossy(&line)), MAX_COMMAND_LINE_CHARS)
}

/// Replaces each value that may be a secret with an ellipsis.
fn redact(args: &[Vec<u8>], private_variables: &BTreeSet<String>) -> Vec<Vec<u8>> {
    let previous_args = std::iter::once(&[][..]).chain(args.iter().map(Vec::as_slice));
    let redact_arg = |(previous, arg): (&[u8], &Vec<u8>)| {
        let value_of = |option: &[u8]| {
            if previous == option { Some(&arg[..]) } else { arg.strip_prefix(option)?.strip_prefix(b"=") }
        };
        let assignment_of = |option: &[u8]| {
            let mut parts = value_of(option)?.splitn(2, |byte| *byte == b'=');
            parts.next().zip(parts.next())
        };
        let is_private = |(name, _): &(&[u8], &[u8])| private_variables.contains(&*String::from_utf8_lossy(name));
        let assignment = assignment_of(b"--env").or_else(|| assignment_of(b"--set").filter(is_private));
        match value_of(b"--setup").or(assignment.map(|(_, value)| value)) {
            Some(secret) => [&arg[..arg.len() - secret.len()], "…".as_bytes()].concat(),
            None => arg.clone(),
        }
    };
    previous_args.zip(args).map(redact_arg).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_values_setup_scripts_and_private_variables_are_redacted() {
        let line =
            "--env A=x=y --env=B=x --env HOME c=d --setup x --setup=x=y --set token=x --set=token=x --set n=1 n=2";
        let args: Vec<Vec<u8>> = line.split(' ').map(Into::into).collect();
        let redacted = redact(&args, &["token".to_owned()].into()).join(&b' ');
        let expected =
            "--env A=… --env=B=… --env HOME c=d --setup … --setup=… --set token=… --set=token=… --set n=1 n=2";
        assert_eq!(String::from_utf8(redacted).unwrap(), expected);
    }
}
