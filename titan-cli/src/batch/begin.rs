//! Gives a new batch its directory, with the record of what was asked for.

use std::ffi::OsString;
use std::hash::BuildHasher;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use titan_config::pattern::shell;
use titan_config::text::{cut, printable};
use titan_spec::batch::Batch;
use titan_store::Store;
use titan_store::dir::BatchDir;
use titan_store::specification::{Heading, Specification};

use crate::background;
use crate::exit::Failure;

/// Most characters of the typed command that lists show.
const MAX_SHOWN_CHARS: usize = 500;

/// Makes the directory of a batch, in the folder that was chosen for batches. Returns the batch as it is recorded.
pub(crate) fn begin(batch: Batch, batch_dir: Option<&Path>) -> Result<(Batch, BatchDir), Failure> {
    let words: Vec<Vec<u8>> = background::words().skip(1).map(OsString::into_vec).collect();
    let line = shell::for_paste(&[&[b"titan".to_vec()], &without_values(&words)[..]].concat());
    let heading = Heading {
        name: batch.name.clone(),
        shown: cut(&printable(&String::from_utf8_lossy(&line)), MAX_SHOWN_CHARS),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        began_ms: titan_store::now_ms(),
    };
    let secret = std::hash::RandomState::new().hash_one(heading.began_ms);
    let specification = Specification { heading, secret, batch };
    let directory = Store::find(batch_dir)?.create(&specification, specification.batch.cluster.state)?;
    Ok((specification.batch, directory))
}

/// Returns the typed words for people: without the values of variables, which may be passwords.
fn without_values(words: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut shown = words.to_vec();
    let mut is_variable = false;
    for word in &mut shown {
        let from = if is_variable { Some(0) } else { word.starts_with(b"--env=").then_some(6) };
        let value = from.and_then(|from| Some(from + 1 + word[from..].iter().position(|byte| *byte == b'=')?));
        if let Some(value) = value {
            word.truncate(value);
            word.extend("…".bytes());
        }
        is_variable = word == b"--env";
    }
    shown
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_typed_is_shown_without_the_values_of_variables() {
        let words = ["map", "--env", "A=hunter2", "--env=B=hunter2", "--env", "HOME", "x=y", ":::", "C=c"];
        let shown = without_values(&words.map(|word| word.as_bytes().to_vec()));
        let shown: Vec<_> = shown.iter().map(|word| String::from_utf8_lossy(word)).collect();
        assert_eq!(shown, ["map", "--env", "A=…", "--env=B=…", "--env", "HOME", "x=y", ":::", "C=c"]);
    }
}
