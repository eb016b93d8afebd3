//! Paths and globs that select files: on the user's machine, and among the outputs in a task directory.

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{LocalPath, outside, parent_dirs};

/// The character classes of POSIX, and their ranges.
const CHARACTER_CLASSES: [(&str, &str); 7] = [
    ("[:alnum:]", "0-9A-Za-z"),
    ("[:alpha:]", "A-Za-z"),
    ("[:digit:]", "0-9"),
    ("[:lower:]", "a-z"),
    ("[:space:]", " \t-\r"),
    ("[:upper:]", "A-Z"),
    ("[:xdigit:]", "0-9A-Fa-f"),
];

/// A path or glob for files on the user's machine. It is normalized as a [`LocalPath`] is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalPattern {
    /// One file or directory.
    Literal(LocalPath),
    /// A glob, in which a backslash escapes the next character.
    Glob(Arc<[u8]>),
}

impl LocalPattern {
    /// Normalizes a path, or a glob if `is_glob` is true.
    pub fn new(text: &[u8], is_glob: bool) -> Self {
        let path = LocalPath::new(text);
        if is_glob { Self::Glob(path[..].into()) } else { Self::Literal(path) }
    }

    /// Parses a glob. One without wildcards becomes the path that it matches.
    pub fn from_glob(glob: &[u8]) -> Self {
        if has_glob(glob) { Self::new(glob, true) } else { Self::Literal(LocalPath::new(unescape_glob(glob))) }
    }

    /// Returns the pattern as a glob, in which the special characters of a literal path are escaped.
    pub fn to_glob(&self) -> Vec<u8> {
        match self {
            Self::Literal(path) => escape_glob(path),
            Self::Glob(glob) => glob.to_vec(),
        }
    }

    /// Returns the path or the glob.
    pub fn text(&self) -> &[u8] {
        match self {
            Self::Literal(path) => path,
            Self::Glob(glob) => glob,
        }
    }

    /// Returns the path, unless the pattern is a glob.
    pub fn as_literal(&self) -> Option<&LocalPath> {
        if let Self::Literal(path) = self { Some(path) } else { None }
    }

    /// Returns true for [`Self::Glob`].
    pub fn is_glob(&self) -> bool {
        matches!(self, Self::Glob(_))
    }

    /// Returns the text that every matching path starts with.
    pub fn literal_prefix(&self) -> &[u8] {
        literal_prefix(self.text(), self.is_glob())
    }

    /// Returns the deepest directory that contains all matches, and the pattern below it.
    pub fn split_at_base_dir(&self) -> (LocalPath, Self) {
        let (text, is_glob) = (self.text(), self.is_glob());
        let literal_dirs = parent_dirs(text).take_while(|dir| !is_glob || !has_glob(dir));
        let (dir, rest) = text.split_at(literal_dirs.last().map_or(0, |dir| dir.len() + 1));
        (LocalPath::new(if is_glob { unescape_glob(dir) } else { dir.to_vec() }), Self::new(rest, is_glob))
    }

    /// Returns true if a shell would expand the pattern to `path`. A hidden name matches only if the pattern spells out
    /// its leading dot: `d/*` does not match `d/.env`, but `d/.*` does.
    pub fn expands_to(&self, path: &[u8]) -> bool {
        let count_hidden = |path: &[u8]| path.split(|byte| *byte == b'/').filter(|name| name.starts_with(b".")).count();
        match self {
            Self::Literal(literal) => **literal == *path,
            Self::Glob(glob) => glob_matches(glob, path) && count_hidden(path) <= count_hidden(glob),
        }
    }

    /// Decides whether an input with this pattern includes `path`. If so, returns the match: `path` itself, or the
    /// outermost directory around it that the pattern [expands to](Self::expands_to).
    pub fn find_match<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        match self {
            Self::Literal(literal) => literal.encloses(path).then(|| &path[..literal.len()]),
            Self::Glob(_) => parent_dirs(path).chain([path]).find(|ancestor| self.expands_to(ancestor)),
        }
    }

    /// Returns true if an output with this pattern includes `path`. The wildcards of an output match hidden names too.
    pub fn covers_output(&self, path: &[u8]) -> bool {
        match self {
            Self::Literal(literal) => literal.encloses(path),
            Self::Glob(glob) => parent_dirs(path).chain([path]).any(|ancestor| glob_matches(glob, ancestor)),
        }
    }
}

/// A path or glob that declares outputs in a task directory. A matching directory includes all of its contents.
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
        if self.is_glob { glob_matches(&self.text, path) } else { self.text == path }
    }

    /// Returns the text before the first glob metacharacter. Every path that the pattern covers starts with this
    /// prefix.
    pub fn literal_prefix(&self) -> &[u8] {
        literal_prefix(&self.text, self.is_glob)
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

fn literal_prefix(text: &[u8], is_glob: bool) -> &[u8] {
    text.split(|byte| is_glob && b"*?[{!\\".contains(byte)).next().unwrap_or_default()
}

/// The paths and globs of many outputs, indexed so that a path is compared with few of them.
#[derive(Debug, Default)]
pub struct PatternSet {
    /// By their literal prefixes.
    patterns: BTreeMap<Vec<u8>, BTreeSet<LocalPattern>>,
    prefix_lens: BTreeSet<usize>,
}

impl PatternSet {
    /// Returns `true` if the set has no pattern.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    /// Returns `true` if one of the patterns [covers](LocalPattern::covers_output) `path`.
    pub fn covers(&self, path: &[u8]) -> bool {
        let candidates = self.prefix_lens.range(..=path.len()).filter_map(|len| self.patterns.get(&path[..*len]));
        candidates.flatten().any(|pattern| pattern.covers_output(path))
    }
}

impl FromIterator<LocalPattern> for PatternSet {
    fn from_iter<I: IntoIterator<Item = LocalPattern>>(patterns: I) -> Self {
        let mut set = Self::default();
        for pattern in patterns {
            let prefix = pattern.literal_prefix().to_vec();
            set.prefix_lens.insert(prefix.len());
            set.patterns.entry(prefix).or_default().insert(pattern);
        }
        set
    }
}

/// Returns true if a glob matches all of `path`. The glob may have classes such as `[[:digit:]]`.
pub fn glob_matches(glob: &[u8], path: &[u8]) -> bool {
    let has_class = glob.windows(2).any(|pair| pair == b"[:");
    if has_class && let Ok(text) = str::from_utf8(glob) {
        let text = CHARACTER_CLASSES.iter().fold(text.to_owned(), |text, (class, ranges)| text.replace(class, ranges));
        return fast_glob::glob_match(text, path);
    }
    fast_glob::glob_match(glob, path)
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
