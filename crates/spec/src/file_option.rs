//! Kernel options whose value is a file name.
//!
//! Kernels do not read files. Instead, `titan run` and the batch file parser replace the name with the file's contents.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use kernels::OptionSpec;
use kernels::raster::png;
use titan_config::suggest::closest_match;
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::units::human_size;

/// Maximum size of a file that an option refers to.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// An error from [`resolve_value`]. The `file` fields are already escaped for display.
#[derive(Debug, thiserror::Error)]
pub enum FileOptionError {
    #[error("not a built-in name or an existing file; did you mean '{0}'?")]
    MisspelledName(&'static str),
    #[error("not a built-in name or an existing file; valid names: {}", names.join(", "))]
    UnknownName { names: &'static [&'static str] },
    // Strip the "(os error N)" suffix, which does not help users.
    #[error(
        "cannot read {file}: {} (hint: specify a readable file)",
        source.to_string().split(" (os error").next().unwrap_or_default()
    )]
    Read { file: String, source: io::Error },
    #[error("{file} contains no parameters (hint: use a PNG rendered by Titan 0.3 or later, or by Kalles Fraktaler)")]
    PngWithoutParameters { file: String },
    #[error("{file} contains no parameters (hint: only PNG images store them; see --save-location)")]
    NonPngImage { file: String },
    #[error("{file} is larger than {} (hint: check that this is the right file)", human_size(MAX_FILE_BYTES))]
    TooLarge { file: String },
}

/// Returns `true` if the option accepts a file name.
pub fn accepts_file(option: &OptionSpec) -> bool {
    option.value_name.ends_with("FILE")
}

/// Returns `true` if the value of a file option names a file.
pub(crate) fn is_path(option: &OptionSpec, value: &str) -> bool {
    // A multi-line value is already a file's contents. It comes from the command that a dry run prints, in which files
    // are inlined.
    !option.choices.contains(&value) && !value.contains('\n')
}

/// Resolves the value of a file option to the text that the kernel receives.
///
/// A built-in name, meaning one of the option's `choices`, is returned unchanged. Any other value is treated as a path,
/// resolved against the directories in `anchor`, and replaced with the file's contents.
pub fn resolve_value(option: &OptionSpec, value: &str, anchor: Anchor<'_>) -> Result<String, FileOptionError> {
    if !is_path(option, value) {
        return Ok(value.to_owned());
    }
    let path = anchor.resolve(Path::new(value));
    if !option.choices.is_empty() && !path.exists() {
        let suggestion = closest_match(value, option.choices.iter().copied());
        return Err(
            suggestion.map_or(FileOptionError::UnknownName { names: option.choices }, FileOptionError::MisspelledName)
        );
    }
    let file = printable(value);
    let bytes = read_with_limit(&path).map_err(|source| FileOptionError::Read { file: file.clone(), source })?;
    // A PNG image stores its render parameters in a comment.
    if bytes.starts_with(&png::SIGNATURE) {
        return png::read_comment(&bytes).map(|text| text + "\n").ok_or(FileOptionError::PngWithoutParameters { file });
    }
    // JPEG, WebP and TIFF signatures.
    if [&b"\xff\xd8\xff"[..], b"RIFF", b"II*\0", b"MM\0*"].iter().any(|signature| bytes.starts_with(signature)) {
        return Err(FileOptionError::NonPngImage { file });
    }
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(FileOptionError::TooLarge { file });
    }
    // Lossy decoding is safe: non-ASCII characters can occur only in the file's names and comments, not in the
    // parameter values.
    Ok(String::from_utf8_lossy(&titan_config::encoding::normalize_text(bytes)).into_owned() + "\n")
}

/// Reads at most one byte more than [`MAX_FILE_BYTES`], so that the caller can detect an oversized file.
fn read_with_limit(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}
