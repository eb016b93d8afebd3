//! The `{}` language: replacement strings in a word, which stand for a task's values. Other braces stay as they are.

use super::edit::Edit;
use super::{Hole, Part, Pattern, Which};
use crate::values::header::{self, Header};

/// Names and values that replacement strings can use.
#[derive(Debug, Clone, Copy)]
pub struct Language<'a> {
    /// Replacement string for all values: `{}`, unless the user chose another one.
    pub whole: &'a [u8],
    /// The names of the values.
    pub names: &'a [Vec<u8>],
    /// Number of values of a task; None if it isn't known.
    pub values: Option<usize>,
    /// The headers that the names are from. If there are any, a word in braces that is no name is refused; otherwise it
    /// stays as text.
    pub headers: &'a [Header],
    /// Texts that the user has chosen for placeholders, each with the usual spelling, such as `{.}`.
    pub renamed: &'a [(Vec<u8>, &'static str)],
    /// Set if the placeholders of `--plus` are enabled.
    pub plus: Option<Plus>,
}

/// What the placeholders of `--plus` need to know.
#[derive(Debug, Clone, Copy)]
pub struct Plus {
    /// Number of tasks, if it is known before they run.
    pub total: Option<u64>,
}

/// Placeholders of GNU parallel's `--plus` that Titan lacks, and what to use instead.
const UNSUPPORTED: [(&[&str], &str); 5] = [
    (&["0#"], "use -s and $(printf %06d {#})"),
    (&["0%", "slot"], "use {%}"),
    (&["host", "sshlogin"], "use -s and $TITAN_HOST"),
    (&["agrp", "hgrp"], "select hosts by their labels with --where"),
    (&["choose_k", "uniq"], "generate the combinations with another program, and pipe them to Titan"),
];

/// A replacement string for a value that no task has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoSuchValue {
    /// Its place in the word, in bytes from 0.
    pub at: usize,
    pub problem: String,
    pub hint: Option<String>,
}

impl Language<'_> {
    pub fn parse(&self, word: &[u8]) -> Result<Pattern, NoSuchValue> {
        self.parse_with_places(word).map(|(pattern, _)| pattern)
    }

    /// Parses a word, and returns where its replacement strings begin, too.
    pub fn parse_with_places(&self, word: &[u8]) -> Result<(Pattern, Vec<usize>), NoSuchValue> {
        let mut pattern = Pattern::default();
        let mut places = Vec::new();
        let mut text = 0;
        let mut at = 0;
        while at < word.len() {
            let found = self.hole_at(&word[at..]).map(Ok).or_else(|| self.plus_hole_at(word, at));
            let Some((hole, length)) = found.transpose()? else {
                self.check_text(word, at)?;
                at += 1;
                continue;
            };
            self.check(&hole, &word[at..at + length], at)?;
            pattern.push_text(&word[text..at]);
            pattern.push_hole(hole);
            places.push(at);
            at += length;
            text = at;
        }
        pattern.push_text(&word[text..]);
        Ok((pattern, places))
    }

    fn check(&self, hole: &Hole, written: &[u8], at: usize) -> Result<(), NoSuchValue> {
        let (Some(which), Some(values)) = (hole.which(), self.values) else { return Ok(()) };
        let is_there = match which {
            Which::At(place) => place < values,
            Which::FromEnd(place) => (1..=values).contains(&place),
            _ => true,
        };
        if is_there {
            return Ok(());
        }
        let hole = String::from_utf8_lossy(written);
        let plural = if values == 1 { "value" } else { "values" };
        let problem = format!("placeholder {hole} is out of range: each task has {values} {plural}");
        Err(NoSuchValue { at, problem, hint: None })
    }

    /// Refuses braces that are no replacement string but were meant as one.
    fn check_text(&self, word: &[u8], at: usize) -> Result<(), NoSuchValue> {
        let Some(inner) = braced(&word[at..]).filter(|_| !self.headers.is_empty()) else { return Ok(()) };
        let (name, _) = Part::of(inner);
        let before = at.checked_sub(1).map(|before| word[before]);
        if !header::is_missed(before, name, self.names) {
            return Ok(());
        }
        let hint = Some(header::explained(inner, self.headers));
        Err(NoSuchValue { at, problem: header::missed(name, self.headers), hint })
    }

    /// Finds the replacement string that the text begins with, and its length.
    fn hole_at(&self, text: &[u8]) -> Option<(Hole, usize)> {
        if !self.whole.is_empty() && self.whole != b"{}" && text.starts_with(self.whole) {
            return Some((values(Which::All, Part::Whole), self.whole.len()));
        }
        let chosen = self.renamed.iter().find(|(chosen, _)| text.starts_with(chosen));
        if chosen.is_none() && self.renamed.iter().any(|(_, usual)| text.starts_with(usual.as_bytes())) {
            return None;
        }
        let inner = braced(chosen.map_or(text, |(_, usual)| usual.as_bytes()))?;
        let hole = match inner {
            b"#" => Hole::Number,
            b"%" => Hole::Slot,
            _ => self.values_hole(inner)?,
        };
        Some((hole, chosen.map_or(inner.len() + 2, |(chosen, _)| chosen.len())))
    }

    /// Finds a placeholder of `--plus` at a position in a word, and its length.
    fn plus_hole_at(&self, word: &[u8], at: usize) -> Option<Result<(Hole, usize), NoSuchValue>> {
        // `${#name}` belongs to the shell.
        let Plus { total } = self.plus.filter(|_| !word[..at].ends_with(b"$"))?;
        let inner = std::str::from_utf8(braced(&word[at..])?).ok()?;
        if inner == "##" {
            return Some(total.map(|total| (Hole::Total(total), inner.len() + 2)).ok_or_else(|| NoSuchValue {
                at,
                problem: "{##} needs the number of tasks, which is not known before they run".to_owned(),
                hint: Some("pass the values after ':::', without -X, -m, --xargs, --pipe or --pipepart".to_owned()),
            }));
        }
        if let Some((_, hint)) = UNSUPPORTED.iter().find(|(names, _)| names.contains(&inner)) {
            let problem = format!("placeholder {{{inner}}} is not supported");
            return Some(Err(NoSuchValue { at, problem, hint: Some((*hint).to_owned()) }));
        }
        let (front, operation) = inner.split_at(inner.find(['+', '.', '/', ':', '#', '%', '^', ','])?);
        let which = match self.names.iter().position(|name| name == front.as_bytes()) {
            _ if front.is_empty() => Which::All,
            Some(place) => Which::At(place),
            None => Which::numbered(front)?,
        };
        Some(Edit::parse(operation)?.map(|edit| (Hole::Edited { which, edit }, inner.len() + 2)).map_err(|error| {
            NoSuchValue { at, problem: format!("invalid regular expression in placeholder: {error}"), hint: None }
        }))
    }

    fn values_hole(&self, inner: &[u8]) -> Option<Hole> {
        // A name may itself end like a part, such as `a.`.
        let is_name = self.names.iter().any(|name| name == inner);
        let (front, part) = if is_name { (inner, Part::Whole) } else { Part::of(inner) };
        if front.is_empty() {
            let is_replaced = self.whole != b"{}" && part == Part::Whole;
            return (!is_replaced).then_some(values(Which::All, part));
        }
        let which = match self.names.iter().position(|name| name == front) {
            Some(place) => Which::At(place),
            None => Which::numbered(std::str::from_utf8(front).ok()?)?,
        };
        Some(values(which, part))
    }
}

fn values(which: Which, part: Part) -> Hole {
    Hole::Values { which, part, width: 0 }
}

/// Returns the text between the braces that `text` begins with.
fn braced(text: &[u8]) -> Option<&[u8]> {
    let inner = text.strip_prefix(b"{")?;
    memchr::memchr(b'}', inner).map(|end| &inner[..end])
}

impl Part {
    /// Splits `name/.` into `name` and the part to take.
    fn of(inner: &[u8]) -> (&[u8], Self) {
        const PARTS: [(&[u8], Part); 4] = [
            (b"/.", Part::BaseNameWithoutExtension),
            (b"//", Part::Folder),
            (b"/", Part::BaseName),
            (b".", Part::WithoutExtension),
        ];
        let part = PARTS.iter().find_map(|(suffix, part)| Some((inner.strip_suffix(*suffix)?, *part)));
        part.unwrap_or((inner, Self::Whole))
    }
}

impl Which {
    /// Reads a place: `2` is the second value, `-1` the last. 0 becomes a place that no task has.
    fn numbered(number: &str) -> Option<Self> {
        let digits = number.trim_start_matches('-');
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Some(match number.parse::<i64>().ok()? {
            0 => Self::FromEnd(0),
            positive @ 1.. => Self::At(usize::try_from(positive - 1).ok()?),
            negative => Self::FromEnd(usize::try_from(negative.unsigned_abs()).ok()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn language(values: usize) -> Language<'static> {
        Language { whole: b"{}", names: &[], values: Some(values), headers: &[], renamed: &[], plus: None }
    }

    fn expand(word: &str, values: &[&str]) -> Vec<String> {
        let values: Vec<Vec<u8>> = values.iter().map(|value| value.as_bytes().to_vec()).collect();
        let words = language(values.len()).parse(word.as_bytes()).unwrap().words(&values, 7);
        words.iter().map(|word| String::from_utf8(word.shown()).unwrap()).collect()
    }

    #[test]
    fn parts_of_paths_are_as_gnu_parallel_has_them() {
        for (value, expected) in [
            ("a.tar.gz", "a.tar a.tar.gz . a.tar"),
            ("dir.d/file", "dir.d/file file dir.d file"),
            (".bashrc", " .bashrc . "),
            ("/x", "/x x / x"),
            ("a/", "a/  . "),
            ("//a//b.c", "//a//b b.c //a b"),
        ] {
            assert_eq!(expand("{.} {/} {//} {/.}", &[value]), [expected], "{value}");
        }
    }

    #[test]
    fn several_values_are_words_of_their_own_or_joined() {
        assert_eq!(expand("{}", &["a b", "c"]), ["a b", "c"]);
        assert_eq!(expand("x{}", &["a", "b"]), ["xa b"]);
        assert_eq!(expand("{2}-{1.}-{-1}", &["a.b", "c"]), ["c-a-c"]);
        assert_eq!(expand("{#}/{%}", &["a"]), ["7/1"]);
    }

    #[test]
    fn several_values_can_be_separate_words_or_repeat_their_word() {
        let words = |which| {
            let mut pattern = language(1).parse(b"<{.}>{#}").unwrap();
            pattern.replace_all_with(which);
            let words = pattern.words(&[b"a b.x".to_vec(), b"c".to_vec()], 7);
            words.iter().map(|word| String::from_utf8(word.shown()).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(words(Which::Separate), ["<a b", "c>7"]);
        assert_eq!(words(Which::Repeated), ["<a b>7", "<c>7"]);
    }

    #[test]
    fn plus_adds_placeholders_and_refuses_those_that_it_lacks() {
        let plus = |total| Language { plus: Some(Plus { total }), ..language(2) };
        let pattern = plus(Some(9)).parse(b"{2..} {1+.} {#}/{##} ${#x} {1..3} {/.}").unwrap();
        assert_eq!(pattern.text(&[b"a.b".to_vec(), b"c.d.e".to_vec()], 1), b"c b 1/9 ${#x} {1..3} a c.d");
        assert!(plus(Some(9)).parse(b"{##}").unwrap().has_holes());
        for word in ["{##}", "{uniq}", "{3..}", "{#(}"] {
            assert!(plus(None).parse(word.as_bytes()).is_err(), "{word}");
        }
        assert_eq!(expand("{..} {##}", &["a.b.c"]), ["{..} {##}"]);
    }

    #[test]
    fn a_renamed_placeholder_replaces_its_usual_spelling() {
        let renamed = [(b",,".to_vec(), "{.}")];
        let pattern = Language { renamed: &renamed, ..language(1) }.parse(b",,x {.} {}").unwrap();
        assert_eq!(pattern.text(&[b"a.b".to_vec()], 1), b"ax {.} a.b");
    }

    #[test]
    fn other_braces_stay() {
        for word in ["{print $1}", "{", "}", "{x}", "{{", "a{b", "{-}", "${x}", "{1x}"] {
            assert_eq!(expand(word, &["v"]), [word]);
        }
    }

    #[test]
    fn a_value_that_isnt_there_is_refused_with_its_place() {
        let error = language(1).parse(b"ab{2.}").unwrap_err();
        assert_eq!((error.at, &error.problem[..32]), (2, "placeholder {2.} is out of range"));
        assert!(language(1).parse(b"{0}").is_err() && language(2).parse(b"{-3/}").is_err());
    }

    #[test]
    fn names_come_from_headers() {
        let names = [b"w".to_vec(), b"h".to_vec()];
        let language =
            Language { whole: b"{}", names: &names, values: Some(2), headers: &[], renamed: &[], plus: None };
        let word = language
            .parse(b"{h}x{w.}")
            .unwrap()
            .word(&[b"1.5".to_vec(), b"2".to_vec()], 1, |_, values| values.join(&b' '));
        assert_eq!(word.text, b"2x1");
    }

    #[test]
    fn a_word_that_is_no_name_is_refused_where_there_are_headers() {
        let headers = [Header::of("t.csv", "x,Name")];
        let names = headers[0].names();
        let language = Language { whole: b"{}", names, values: Some(2), headers: &headers, renamed: &[], plus: None };
        for word in ["{name}", "a/{nmae/.}", "{out}"] {
            assert!(language.parse(word.as_bytes()).is_err(), "{word}");
        }
        for word in ["{print $1}", "{1..3}", "${name}", "{\"x\": {x}}", "%{http_code}", "{x.}{Name}{}{#}{2}{-1}"] {
            assert!(language.parse(word.as_bytes()).is_ok(), "{word}");
        }
        let error = language.parse(b"{name}").unwrap_err();
        assert!(error.problem.contains("did you mean {Name}?") && error.hint.unwrap().contains("'x,Name'"));
    }

    #[test]
    fn the_last_value_is_found_from_the_end_of_each_task() {
        let language = Language { values: None, ..language(0) };
        let pattern = language.parse(b"{-1}").unwrap();
        let last = |values: &[&[u8]]| {
            let values: Vec<Vec<u8>> = values.iter().map(|value| value.to_vec()).collect();
            pattern.word(&values, 1, |_, values| values.concat()).text
        };
        assert_eq!((last(&[b"a", b"b"]), last(&[b"a"]), last(&[])), (b"b".to_vec(), b"a".to_vec(), Vec::new()));
    }

    #[test]
    fn another_string_takes_the_place_of_the_braces() {
        let language = Language { whole: b"_", names: &[], values: Some(1), headers: &[], renamed: &[], plus: None };
        let word = language.parse(b"_{}").unwrap().word(&[b"v".to_vec()], 1, |_, values| values.join(&b' '));
        assert_eq!(word.text, b"v{}");
    }
}
