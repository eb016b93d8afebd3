//! Options of kernels that name a file: `titan run` and batch files read it, and the kernel gets its text.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use kernels::OptionSpec;
use kernels::picture::png;
use titan_config::suggest::nearest;
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::units::human_size;

/// Longest file, in bytes.
const MOST_BYTES: u64 = 1 << 20;

/// `file` is the printable name of the file.
#[derive(Debug, thiserror::Error)]
pub enum NamedFileError {
    #[error("not a built-in name or an existing file; did you mean '{0}'?")]
    Misspelled(&'static str),
    #[error("not a built-in name or an existing file; valid names: {}", names.join(", "))]
    Unknown { names: &'static [&'static str] },
    // The number of the error means nothing to users.
    #[error(
        "cannot read {file}: {} (hint: specify a readable file)",
        source.to_string().split(" (os error").next().unwrap_or_default()
    )]
    Read { file: String, source: io::Error },
    #[error("{file} contains no parameters (hint: use a PNG rendered by Titan 0.3 or later, or by Kalles Fraktaler)")]
    NoComment { file: String },
    #[error("{file} contains no parameters (hint: only PNG images store them; see --save-location)")]
    NotPng { file: String },
    #[error("{file} is larger than {} (hint: check that this is the right file)", human_size(MOST_BYTES))]
    TooLarge { file: String },
}

/// True if the option may name a file.
pub fn is_taken_by(spec: &OptionSpec) -> bool {
    spec.value.ends_with("FILE")
}

/// Returns what the kernel gets for a word that was given for such an option: one of the option's names as it is, or the text of a file.
pub fn text_or_name(spec: &OptionSpec, word: &str, anchor: Anchor<'_>) -> Result<String, NamedFileError> {
    // A name has one line, and the text of a file several: a dry run shows it as the option's value.
    if spec.choices.contains(&word) || word.contains('\n') {
        return Ok(word.to_owned());
    }
    let path = anchor.path(Path::new(word));
    if !spec.choices.is_empty() && !path.exists() {
        let near = nearest(word, spec.choices.iter().copied());
        return Err(near.map_or(NamedFileError::Unknown { names: spec.choices }, NamedFileError::Misspelled));
    }
    let file = printable(word);
    let bytes = read(&path).map_err(|source| NamedFileError::Read { file: file.clone(), source })?;
    // A PNG image stands for the parameters in its comment.
    if bytes.starts_with(&png::SIGNATURE) {
        return png::comment(&bytes).map(|text| text + "\n").ok_or(NamedFileError::NoComment { file });
    }
    if [&b"\xff\xd8\xff"[..], b"RIFF", b"II*\0", b"MM\0*"].iter().any(|signature| bytes.starts_with(signature)) {
        return Err(NamedFileError::NotPng { file });
    }
    if bytes.len() as u64 > MOST_BYTES {
        return Err(NamedFileError::TooLarge { file });
    }
    // Names and comments may be in any encoding. Nothing else has other letters than those of ASCII.
    Ok(String::from_utf8_lossy(&titan_config::saved::text(bytes)).into_owned() + "\n")
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MOST_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}
