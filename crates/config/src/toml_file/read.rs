//! Reads a file that a user wrote: a bounded number of bytes, which have to be text.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use super::error::ConfigError;

/// Largest configuration file, in bytes: ten thousand hosts fit.
pub(super) const MOST_FILE_BYTES: u64 = 1 << 20;

/// Reads `path`, which messages call `file`. `missing_hint` is the remedy that is shown when it can't be read.
pub fn read_text(path: &Path, file: &str, missing_hint: &'static str) -> Result<String, ConfigError> {
    read_long_text(path, file, MOST_FILE_BYTES, missing_hint)
}

/// Reads a file of up to `most_bytes`, for files that programs write too.
pub fn read_long_text(
    path: &Path,
    file: &str,
    most_bytes: u64,
    missing_hint: &'static str,
) -> Result<String, ConfigError> {
    let mut bytes = Vec::new();
    File::open(path).and_then(|opened| opened.take(most_bytes + 1).read_to_end(&mut bytes)).map_err(|error| {
        // The number of the error means nothing to users.
        let said = error.to_string();
        let cause = said.split(" (os error").next().unwrap_or_default();
        ConfigError(format!("error: cannot read {file}: {cause} (hint: {missing_hint})"))
    })?;
    if bytes.len() as u64 > most_bytes {
        return Err(ConfigError::too_large(file, most_bytes));
    }
    String::from_utf8(crate::saved::text(bytes)).map_err(|error| {
        let good = error.utf8_error().valid_up_to();
        let line = 1 + error.as_bytes()[..good].iter().filter(|byte| **byte == b'\n').count();
        let byte = error.as_bytes()[good];
        ConfigError(format!(
            "error: {file} is not valid UTF-8: byte 0x{byte:02x} on line {line} (hint: save the file as UTF-8)"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn say(bytes: &[u8]) -> String {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("cluster.toml");
        std::fs::write(&path, bytes).expect("written");
        read_text(&path, "cluster.toml", "none").expect_err("refused").to_string()
    }

    #[test]
    fn bytes_that_are_no_text_are_refused_with_their_line() {
        insta::assert_snapshot!(say(b"a = 1\nb = '\xff'\n"), @"error: cluster.toml is not valid UTF-8: byte 0xff on line 2 (hint: save the file as UTF-8)");
    }

    #[test]
    fn a_file_that_never_ends_is_refused() {
        insta::assert_snapshot!(say(&vec![b'#'; (1 << 20) + 1]), @"error: cluster.toml is larger than 1.0 MiB (hint: check that this is the right file)");
        let endless = read_text(Path::new("/dev/zero"), "/dev/zero", "none").expect_err("refused");
        assert!(endless.to_string().contains("is larger than"));
    }

    #[test]
    fn a_missing_file_and_a_folder_are_refused_with_the_hint() {
        let say = |path: &str| read_text(Path::new(path), path, "name another").expect_err("refused").to_string();
        insta::assert_snapshot!(say("/no/such.toml"), @"error: cannot read /no/such.toml: No such file or directory (hint: name another)");
        insta::assert_snapshot!(say("/"), @"error: cannot read /: Is a directory (hint: name another)");
    }
}
