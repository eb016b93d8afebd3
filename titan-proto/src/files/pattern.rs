//! The paths and globs that declare the outputs of a task.

use serde::{Deserialize, Serialize};

use super::{outside, parent_dirs};

/// A path or glob that declares outputs of a task. A matching directory includes all of its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputPattern {
    /// The path or glob. In a glob, a backslash escapes the next character.
    pub text: Vec<u8>,
    /// Whether `*`, `?`, `[…]` and `**` in `text` are wildcards.
    pub is_glob: bool,
}

impl OutputPattern {
    /// Returns the pattern that matches everything in the task directory.
    pub fn everything() -> Self {
        Self { text: b"**".to_vec(), is_glob: true }
    }

    /// Returns true if the pattern matches the path or one of its parent directories.
    pub fn covers(&self, path: &[u8]) -> bool {
        parent_dirs(path).chain([path]).any(|prefix| self.matches(prefix))
    }

    /// Returns true if the pattern matches the path itself. No wildcard matches [`outside::MIRROR_DIR`].
    pub fn matches(&self, path: &[u8]) -> bool {
        if outside::is_mirrored(path) && !outside::is_mirrored(&self.text) {
            return false;
        }
        if self.is_glob { fast_glob::glob_match(&self.text, path) } else { self.text == path }
    }

    /// Returns the text before the first glob metacharacter. Every path that the pattern covers starts with this
    /// prefix.
    pub fn literal_prefix(&self) -> &[u8] {
        let is_special = |byte: &u8| self.is_glob && b"*?[{!\\".contains(byte);
        self.text.split(is_special).next().unwrap_or_default()
    }

    /// Returns the deepest directory that contains all matches.
    ///
    /// This is the pattern without its last component, cut off before the first component that has a wildcard.
    pub fn base_dir(&self) -> Vec<u8> {
        let components: Vec<&[u8]> = self.text.split(|byte| *byte == b'/').collect();
        let literal_components =
            components[..components.len() - 1].iter().take_while(|component| !self.is_glob || !has_glob(component));
        let dir = literal_components.copied().collect::<Vec<_>>().join(&b'/');
        if self.is_glob { unescape_glob(&dir) } else { dir }
    }
}

/// Returns true if the pattern contains an unescaped wildcard.
pub fn has_glob(text: &[u8]) -> bool {
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        let is_closed_by = |delimiter: u8| bytes.as_slice().contains(&delimiter);
        match byte {
            b'\\' => {
                bytes.next();
            }
            b'*' | b'?' => return true,
            // An unclosed bracket is a literal character.
            b'[' if is_closed_by(b']') => return true,
            b'{' if is_closed_by(b'}') => return true,
            _ => {}
        }
    }
    false
}

/// Escapes glob metacharacters, so that the resulting pattern matches only `text`.
pub fn escape_glob(text: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(text.len());
    for byte in text {
        if b"*?[]{}!\\,".contains(byte) {
            escaped.push(b'\\');
        }
        escaped.push(*byte);
    }
    escaped
}

/// Converts a glob without wildcards to the path that it matches, by removing the escapes.
pub fn unescape_glob(text: &[u8]) -> Vec<u8> {
    let mut unescaped = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        unescaped.push(if *byte == b'\\' { *bytes.next().unwrap_or(byte) } else { *byte });
    }
    unescaped
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn glob(text: &str) -> OutputPattern {
        OutputPattern { text: text.into(), is_glob: true }
    }

    #[test]
    fn pattern_covers_contents_of_matching_directory() {
        let literal = OutputPattern { text: b"out/a*".to_vec(), is_glob: false };
        assert!(literal.covers(b"out/a*") && literal.covers(b"out/a*/b/c") && !literal.covers(b"out/ab"));
        assert!(glob("out/*.png").covers(b"out/x.png") && glob("out/*").covers(b"out/x/deep/er"));
        assert!(!has_glob(b"p[lain") && !has_glob(b"p{lain") && has_glob(b"p[l]ain"));
        assert!(!glob("out/*.png").covers(b"out/x/y.png") && !glob("out/*.png").covers(b"out"));
        assert!(glob("**/*.png").covers(b"a/b/c.png"));
    }

    #[test]
    fn base_dir_ends_before_first_wildcard() {
        assert_eq!(glob("a/b/*.png").base_dir(), b"a/b");
        assert_eq!(glob("a/b*/c").base_dir(), b"a");
        assert_eq!(glob("a\\*/c").base_dir(), b"a*");
        assert_eq!(OutputPattern { text: b"a*/b".to_vec(), is_glob: false }.base_dir(), b"a*");
        assert_eq!(glob("x").base_dir(), b"");
    }

    proptest! {
        #[test]
        fn escaped_path_matches_itself(path in proptest::collection::vec(any::<u8>(), 0..30)) {
            let path: Vec<u8> = path.into_iter().filter(|byte| *byte != b'/').collect();
            let escaped = escape_glob(&path);
            prop_assert!(!has_glob(&escaped));
            prop_assert_eq!(unescape_glob(&escaped), path.clone());
            let pattern = OutputPattern { text: escaped, is_glob: true };
            prop_assert!(pattern.matches(&path));
        }
    }
}
