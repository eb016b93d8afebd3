//! Words with replacement strings, which the values of a task are filled into.
//!
//! # Layout
//! - this file: a word that is parsed already.
//! - [`language`]: the replacement strings of `titan map`: `{}`, `{.}`, `{2/}`, `{#}` …
//! - [`edit`]: the additional ones of `--plus`.
//! - [`packing`]: passes as many values to a task as fit.
//! - [`shell`]: quotes a value for its place in a line of `sh`.

pub mod edit;
#[cfg(test)]
mod fuzz;
pub mod language;
pub mod packing;
pub mod shell;

use std::ops::Range;

use serde::{Deserialize, Serialize};
use titan_proto::command::{Blank, Word};
use titan_proto::files::{escape_glob, has_glob};

use crate::as_text;
use edit::Edit;
use shell::ShellPlace;

/// Part of a value that a replacement string takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// All of it.
    Whole,
    /// The path without its extension.
    WithoutExtension,
    /// The last name of the path.
    BaseName,
    /// The folder that the path is in.
    Folder,
    /// The last name without its extension.
    BaseNameWithoutExtension,
}

/// Choice of a task's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Which {
    /// All of them.
    All,
    /// One value by its place, from 0.
    At(usize),
    /// One value by its place from the end: the last is 1.
    FromEnd(usize),
    /// All of them, always in one argument.
    Joined,
    /// All of them, each in its own argument. The text around the placeholder joins the first and the last.
    Separate,
    /// All of them: the whole argument is repeated for each.
    Repeated,
}

/// Meaning of a replacement string.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hole {
    /// Values of the task, or parts of them.
    Values {
        /// Choice of the values.
        which: Which,
        /// Part of each that is taken.
        part: Part,
        /// Length to which each is filled up with zeros in front.
        width: usize,
    },
    /// Values of the task, each changed by an edit.
    Edited { which: Which, edit: Edit },
    /// The number of the task, from 1.
    Number,
    /// The number of tasks that the map started with.
    Total(u64),
    /// The slot, which is known only where the task runs.
    Slot,
    /// The address of a service's replica.
    Address,
    /// The number of a port of a service's replica.
    Port(String),
    /// The place where another service is reached.
    Service {
        /// Its name.
        name: String,
        /// Name of its port. None: the first.
        port: Option<String>,
    },
}

impl Hole {
    fn which(&self) -> Option<Which> {
        match self {
            Self::Values { which, .. } | Self::Edited { which, .. } => Some(*which),
            _ => None,
        }
    }

    /// Returns the text for each value that it stands for.
    fn texts(&self, values: &[Vec<u8>]) -> Vec<Vec<u8>> {
        match self {
            Self::Values { which, part, width } => {
                which.of(values).iter().map(|value| padded(take(value, *part), *width)).collect()
            }
            Self::Edited { which, edit } => which.of(values).iter().map(|value| edit.apply(value)).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns what is inserted where the task runs, if only the agent there knows it.
    fn blank(&self) -> Option<Blank> {
        match self {
            Self::Values { .. } | Self::Edited { .. } | Self::Number | Self::Total(_) => None,
            Self::Slot => Some(Blank::Slot),
            Self::Address => Some(Blank::Address),
            Self::Port(name) => Some(Blank::Port(name.clone())),
            Self::Service { name, port } => Some(Blank::Service { name: name.clone(), port: port.clone() }),
        }
    }

    fn of_blank(blank: &Blank) -> Self {
        match blank {
            Blank::Slot => Self::Slot,
            Blank::Address => Self::Address,
            Blank::Port(name) => Self::Port(name.clone()),
            Blank::Service { name, port } => Self::Service { name: name.clone(), port: port.clone() },
        }
    }
}

/// A piece of a word.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Piece {
    Text(#[serde(with = "as_text")] Vec<u8>),
    Hole(Hole),
}

/// A word with replacement strings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Pattern {
    pieces: Vec<Piece>,
}

impl From<&[u8]> for Pattern {
    /// Makes a word without replacement strings.
    fn from(text: &[u8]) -> Self {
        let mut pattern = Self::default();
        pattern.push_text(text);
        pattern
    }
}

impl From<&Word> for Pattern {
    /// Makes a word in which only what agents know is open.
    fn from(word: &Word) -> Self {
        let mut pattern = Self::default();
        let mut from = 0;
        for (at, blank) in &word.blanks {
            let at = *at as usize;
            pattern.push_text(&word.text[from..at]);
            pattern.push_hole(Hole::of_blank(blank));
            from = at;
        }
        pattern.push_text(&word.text[from..]);
        pattern
    }
}

impl Pattern {
    /// Adds text at the end.
    pub fn push_text(&mut self, text: &[u8]) {
        match self.pieces.last_mut() {
            _ if text.is_empty() => {}
            Some(Piece::Text(last)) => last.extend_from_slice(text),
            _ => self.pieces.push(Piece::Text(text.to_vec())),
        }
    }

    /// Adds a replacement string at the end.
    pub fn push_hole(&mut self, hole: Hole) {
        self.pieces.push(Piece::Hole(hole));
    }

    /// True if it has any replacement string.
    pub fn has_holes(&self) -> bool {
        self.pieces.iter().any(|piece| matches!(piece, Piece::Hole(_)))
    }

    fn choices(&self) -> impl Iterator<Item = Which> {
        self.pieces.iter().filter_map(|piece| if let Piece::Hole(hole) = piece { hole.which() } else { None })
    }

    /// Returns the number of placeholders that stand for values.
    pub fn value_count(&self) -> usize {
        self.choices().count()
    }

    /// True if a placeholder picks a value by its position or name.
    pub fn has_position(&self) -> bool {
        self.choices().any(|which| matches!(which, Which::At(_) | Which::FromEnd(_)))
    }

    /// Changes how the placeholders for all values are expanded.
    pub fn replace_all_with(&mut self, expansion: Which) {
        for piece in &mut self.pieces {
            if let Piece::Hole(Hole::Values { which, .. } | Hole::Edited { which, .. }) = piece
                && *which == Which::All
            {
                *which = expansion;
            }
        }
    }

    /// True if it names the slot, which is known only where the task runs.
    pub fn names_slot(&self) -> bool {
        self.pieces.contains(&Piece::Hole(Hole::Slot))
    }

    /// Returns the services that it names.
    pub fn services(&self) -> impl Iterator<Item = &str> {
        self.pieces.iter().filter_map(|piece| match piece {
            Piece::Hole(Hole::Service { name, .. }) => Some(name.as_str()),
            _ => None,
        })
    }

    /// True if the text beside the replacement strings is a pattern of file names.
    pub fn has_glob(&self) -> bool {
        self.pieces.iter().any(|piece| matches!(piece, Piece::Text(text) if has_glob(text)))
    }

    /// Fills in the values and returns the words: one, or one for each value if all of it is a `{}`.
    pub fn words(&self, values: &[Vec<u8>], number: u64) -> Vec<Word> {
        match (&self.pieces[..], self.choices().next()) {
            ([_], Some(Which::All)) | (_, Some(Which::Repeated)) => {
                values.iter().map(|value| self.whole(std::slice::from_ref(value), number)).collect()
            }
            (_, Some(Which::Separate)) => self.separate_words(values, number),
            _ => vec![self.whole(values, number)],
        }
    }

    /// Starts a new word between each two values.
    fn separate_words(&self, values: &[Vec<u8>], number: u64) -> Vec<Word> {
        let mut words = Vec::new();
        let mut current = Self::default();
        for piece in &self.pieces {
            match piece {
                Piece::Hole(hole) if hole.which().is_some() => {
                    for (place, text) in hole.texts(values).iter().enumerate() {
                        if place > 0 {
                            words.push(std::mem::take(&mut current).whole(&[], number));
                        }
                        current.push_text(text);
                    }
                }
                piece => current.pieces.push(piece.clone()),
            }
        }
        words.push(current.whole(&[], number));
        words
    }

    /// Fills in the values and returns one word.
    pub fn whole(&self, values: &[Vec<u8>], number: u64) -> Word {
        self.word(values, number, |_, values| values.join(&b' '))
    }

    /// Fills in the values and returns one word. The text for each replacement string goes through `quote`, with the string's place
    /// among them.
    pub fn word(&self, values: &[Vec<u8>], number: u64, quote: impl Fn(usize, &[Vec<u8>]) -> Vec<u8>) -> Word {
        let mut word = Word::default();
        let mut place = 0;
        for piece in &self.pieces {
            let hole = match piece {
                Piece::Text(text) => {
                    word.text.extend_from_slice(text);
                    continue;
                }
                Piece::Hole(hole) => hole,
            };
            match hole {
                Hole::Number => word.text.extend(quote(place, &[number.to_string().into_bytes()])),
                Hole::Total(total) => word.text.extend(quote(place, &[total.to_string().into_bytes()])),
                Hole::Values { .. } | Hole::Edited { .. } => word.text.extend(quote(place, &hole.texts(values))),
                _ => {
                    // Quotes have equal halves. What the agent knows is put between them there.
                    let quotes = quote(place, &[Vec::new()]);
                    word.blanks.extend(hole.blank().map(|blank| ((word.text.len() + quotes.len() / 2) as u32, blank)));
                    word.text.extend(quotes);
                }
            }
            place += 1;
        }
        word
    }

    pub fn text(&self, values: &[Vec<u8>], number: u64) -> Vec<u8> {
        self.whole(values, number).text
    }

    /// Returns the text for these values as a path. If that is a pattern of file names, values stand for themselves in it.
    pub fn path(&self, values: &[Vec<u8>], number: u64) -> Vec<u8> {
        match self.has_glob() {
            true => self.word(values, number, |_, values| escape_glob(&values.join(&b' '))).text,
            false => self.text(values, number),
        }
    }

    /// Returns one path, or one for each value if the pattern is repeated.
    pub fn paths(&self, values: &[Vec<u8>], number: u64) -> Vec<Vec<u8>> {
        match self.choices().next() {
            Some(Which::Repeated) => values.chunks(1).map(|value| self.path(value, number)).collect(),
            _ => vec![self.path(values, number)],
        }
    }

    /// Returns the text for these values as a word without replacement strings.
    pub fn fixed(&self, values: &[Vec<u8>], number: u64) -> Self {
        Self::from(&self.text(values, number)[..])
    }
}

impl Which {
    fn of(self, values: &[Vec<u8>]) -> &[Vec<u8>] {
        let one = |place: usize| values.get(place..=place);
        // A task whose line has fewer columns has an empty value there.
        let chosen = match self {
            Self::All | Self::Joined | Self::Separate | Self::Repeated => Some(values),
            Self::At(place) => one(place),
            Self::FromEnd(place) => values.len().checked_sub(place).and_then(one),
        };
        chosen.unwrap_or_default()
    }
}

/// A line of `sh` with replacement strings, and how each of them is surrounded. That decides how values are quoted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShellLine {
    line: Pattern,
    places: Vec<ShellPlace>,
}

/// A replacement string in a place where no quoting would help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unquotable {
    /// Its place among the replacement strings, from 0.
    pub place: usize,
    /// Description of the problem.
    pub reason: &'static str,
}

impl ShellLine {
    /// Finds out how values have to be quoted in a line. Fails if a replacement string stands where no quoting would
    /// help.
    pub fn new(line: Pattern) -> Result<Self, Unquotable> {
        let mut script: Vec<u8> = Vec::new();
        let mut holes: Vec<Range<usize>> = Vec::new();
        for piece in &line.pieces {
            match piece {
                Piece::Text(text) => script.extend_from_slice(text),
                Piece::Hole(_) => {
                    holes.push(script.len()..script.len() + 2);
                    script.extend_from_slice(b"{}");
                }
            }
        }
        let places = shell::places(&script, &holes).map_err(|refusal| Unquotable {
            place: holes.iter().position(|hole| hole.start == refusal.at).unwrap_or(0),
            reason: refusal.reason,
        })?;
        Ok(Self { line, places })
    }

    pub fn pattern(&self) -> &Pattern {
        &self.line
    }

    /// True if each placeholder for values is an unquoted word of its own.
    pub fn has_only_whole_words(&self) -> bool {
        let holes =
            self.line.pieces.iter().filter_map(|piece| if let Piece::Hole(hole) = piece { Some(hole) } else { None });
        holes.zip(&self.places).all(|(hole, place)| hole.which().is_none() || *place == ShellPlace::Word)
    }

    /// Returns the line for these values.
    pub fn word(&self, values: &[Vec<u8>], number: u64) -> Word {
        self.line.word(values, number, |place, values| shell::quote(values, self.places[place]))
    }
}

/// Takes a part of a value, as GNU parallel does.
fn take(value: &[u8], part: Part) -> Vec<u8> {
    let slash = value.iter().rposition(|byte| *byte == b'/');
    let base = slash.map_or(value, |at| &value[at + 1..]);
    match part {
        Part::Whole => value.to_vec(),
        Part::BaseName => base.to_vec(),
        Part::Folder => folder(value),
        Part::WithoutExtension => value[..value.len() - extension_bytes(base)].to_vec(),
        Part::BaseNameWithoutExtension => base[..base.len() - extension_bytes(base)].to_vec(),
    }
}

/// Returns the folder of a path, as `dirname` does.
fn folder(value: &[u8]) -> Vec<u8> {
    let without_slashes = |path: &[u8]| path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
    let named = &value[..without_slashes(value)];
    match named.iter().rposition(|byte| *byte == b'/') {
        None if value.first() == Some(&b'/') && named.is_empty() => b"/".to_vec(),
        None => b".".to_vec(),
        Some(at) => match without_slashes(&named[..at]) {
            0 => b"/".to_vec(),
            end => named[..end].to_vec(),
        },
    }
}

fn extension_bytes(base: &[u8]) -> usize {
    base.iter().rposition(|byte| *byte == b'.').map_or(0, |at| base.len() - at)
}

/// Fills a number up with zeros, behind its sign.
fn padded(value: Vec<u8>, width: usize) -> Vec<u8> {
    if value.len() >= width {
        return value;
    }
    let (sign, digits) = value.split_at(usize::from(value.starts_with(b"-") || value.starts_with(b"+")));
    [sign, &vec![b'0'; width - value.len()], digits].concat()
}
