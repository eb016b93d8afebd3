//! Makes a command name the task's copies of the files that were declared by absolute paths, or by paths with `..`.
//!
//! A word is translated only if it names such a file, something in such a directory, or the start of such a name, as
//! `{file.}` and `{file//}` do. Any other absolute path refers to the host's own file system.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use titan_config::as_text;
use titan_config::templates::Template;
use titan_config::templates::pieces::Piece;
use titan_proto::command::{AgentPlaceholder, CommandArg};
use titan_proto::files::{LocalPath, has_glob, outside, unescape_glob};

use super::file_lists::InputLists;
use super::input::InputSpec;
use super::job::{Job, RunSpec};
use super::path_template::PathTemplate;
use crate::paths::{DeclaredInput, contains_slash_dot_slash};
use crate::project_dir::ProjectDir;

/// The characters that can precede and follow a path in a command.
const DELIMITERS: &[u8] = b" \t\n=:,;|&<>()`@";
/// Paths are compared without these, because a script may put quotes around any part of a word.
const QUOTES: &[u8] = b"'\"";
/// Maximum number of places at which a word may end. A file name can contain delimiters, so the first need not be it.
const MAX_WORD_ENDS: usize = 32;
/// Stands for [`AgentPlaceholder::TaskDirPrefix`] until the command is quoted. No command contains it.
const TASK_DIR_MARKER: u8 = 0;

/// Declared paths that are absolute or start with `..`, in their [`comparable`] form.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TranslatedPaths {
    /// Each path followed by a slash, or the text of a glob up to its first wildcard.
    #[serde(with = "as_text")]
    prefixes: BTreeSet<Vec<u8>>,
    /// Shorter texts from which a command may build these paths.
    #[serde(with = "as_text")]
    stems: BTreeSet<Vec<u8>>,
}

impl TranslatedPaths {
    pub fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.stems.is_empty()
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        self.prefixes.extend(other.prefixes.iter().cloned());
        self.stems.extend(other.stems.iter().cloned());
    }

    /// Adds a declared path or glob. Returns `false` if it needs no translation.
    pub(crate) fn add(&mut self, text: &[u8], is_glob: bool, project: &ProjectDir) -> bool {
        let path = comparable(text, project);
        if !is_translatable(&path) || contains_slash_dot_slash(text) {
            return false;
        }
        let prefix = if is_glob && has_glob(&path) { literal_start(&path) } else { [&path[..], b"/"].concat() };
        let prefix = if is_glob { unescape_glob(&prefix) } else { prefix };
        // The directory, and the file name up to each punctuation mark.
        let name_start = prefix[..prefix.len() - 1].iter().rposition(|byte| *byte == b'/').unwrap_or(0);
        for end in (name_start..prefix.len()).filter(|end| prefix[*end].is_ascii_punctuation()) {
            self.stems.insert(prefix[..end.max(1)].to_vec());
        }
        self.prefixes.insert(prefix);
        true
    }

    /// Adds the paths of one task, with the value or variable that each starts with. `select` may shorten a path.
    pub(crate) fn add_template(
        &mut self,
        path: &PathTemplate,
        values: &[Vec<u8>],
        number: u64,
        project: &ProjectDir,
        select: impl Fn(&[u8]) -> &[u8],
    ) {
        for values in path.values_per_path(values) {
            let text = path.expand_path(values, number);
            let is_declared = matches!(path.is_skipped(&text, values, number), Ok(false));
            if is_declared && !contains_slash_dot_slash(&text) && self.add(select(&text), path.has_glob(), project) {
                let first_value =
                    path.pieces(values, number).into_iter().next().filter(|piece| piece.placeholder.is_some());
                let stem = first_value.map(|piece| comparable(&piece.text, project));
                self.stems.extend(stem.filter(|stem| !self.includes(stem)));
            }
        }
    }

    fn includes(&self, path: &[u8]) -> bool {
        let with_slash = [path, b"/"].concat();
        self.stems.contains(path) || (1..=with_slash.len()).any(|end| self.prefixes.contains(&with_slash[..end]))
    }
}

impl Job {
    /// Sets the location of the project, which determines how its shared inputs are spelled.
    pub(crate) fn set_project_dir(&mut self, project: ProjectDir) {
        for input in self.shared_inputs.iter_mut().filter(|input| input.prefix_len == 0) {
            let (text, is_glob) = (input.pattern.text(), input.pattern.is_glob());
            self.derived.translated_paths.add(text, is_glob, &project);
            // The path has only lost or gained leading directories, so it is still valid.
            if let Ok(respelled) = DeclaredInput::new_shared(&project.relativize(text, is_glob), is_glob) {
                *input = DeclaredInput { kind: input.kind, ..respelled };
            }
        }
        self.derived.project_dir = project;
    }
}

/// Expands the command and the variables of one task.
pub struct TaskCommand<'a> {
    job: &'a Job,
    values: &'a [Vec<u8>],
    number: u64,
    own_paths: TranslatedPaths,
    /// The paths for `{inputs}`, once they are known.
    pub inputs: Option<&'a InputLists>,
}

/// The unquoted text of an expansion, with the piece and the offset in it of each byte.
struct PlainText {
    bytes: Vec<u8>,
    origins: Vec<(usize, usize)>,
    /// The lengths of the text up to the end of each placeholder.
    placeholder_ends: BTreeSet<usize>,
}

/// What the text that is translated is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// A program or a script.
    Command,
    /// An argument or the value of a variable.
    Value,
}

impl<'a> TaskCommand<'a> {
    pub fn new(job: &'a Job, values: &'a [Vec<u8>], number: u64) -> Self {
        let mut own_paths = TranslatedPaths::default();
        for path in job.inputs.iter().filter_map(InputSpec::path).chain(&job.outputs) {
            own_paths.add_template(path, values, number, &job.derived.project_dir, |path| path);
        }
        Self { job, values, number, own_paths, inputs: None }
    }

    /// Returns `false` if the command and the variables certainly stay as they are.
    pub fn has_translated_paths(&self) -> bool {
        !self.own_paths.is_empty() || !self.job.derived.translated_paths.is_empty()
    }

    /// Returns the program and its arguments.
    pub fn args(&self) -> Vec<CommandArg> {
        self.args_of(&self.job.run)
    }

    /// Like [`Self::args`], for any command that runs in the task's directory.
    pub(super) fn args_of(&self, run: &RunSpec) -> Vec<CommandArg> {
        let Self { job, values, number, inputs, .. } = *self;
        match &*job.bind_run(run, values, number, inputs) {
            RunSpec::Command(templates) if self.has_translated_paths() => {
                let mut args = Vec::new();
                for template in templates {
                    let role = if args.is_empty() { Role::Command } else { Role::Value };
                    args.extend(template.expand_args_by(values, |arg, values| self.expand(arg, values, role)));
                }
                args
            }
            RunSpec::Shell(script) if self.has_translated_paths() => {
                let pieces = self.translate(script.template().pieces(values, number), Role::Command);
                job.shell_args(resolve_markers(&script.join(pieces)))
            }
            run => job.expand_run(run, values, number),
        }
    }

    /// Returns the line on which a persistent worker receives the task, if the job has such workers.
    pub fn worker_line(&self) -> Option<CommandArg> {
        self.job.worker_line(self.values.len()).map(|line| self.value(&line))
    }

    /// Expands the value of an environment variable.
    pub fn value(&self, template: &Template) -> CommandArg {
        let template = &self.job.bind_files(template, self.values, self.number, self.inputs);
        if self.has_translated_paths() {
            self.expand(template, self.values, Role::Value)
        } else {
            template.expand(self.values, self.number)
        }
    }

    /// Returns the job's setup script, which has only the shared inputs.
    pub fn setup_script(job: &Job) -> Option<Vec<u8>> {
        let command = TaskCommand { job, values: &[], number: 1, own_paths: TranslatedPaths::default(), inputs: None };
        Some(command.expand(&job.setup.as_deref()?.into(), &[], Role::Command).text)
    }

    fn expand(&self, template: &Template, values: &[Vec<u8>], role: Role) -> CommandArg {
        resolve_markers(&template.join(self.translate(template.pieces(values, self.number), role)))
    }

    fn translate<'t>(&self, mut pieces: Vec<Piece<'t>>, role: Role) -> Vec<Piece<'t>> {
        let text = PlainText::new(&pieces);
        let mut edits = Vec::new();
        let mut start = 0;
        while start < text.bytes.len() {
            let word = self.find_path(&text, start).unwrap_or_default();
            if !word.is_empty() {
                let preceding_text = &text.bytes[..start];
                let follows_operator = preceding_text.trim_ascii_end().last().is_none_or(|byte| b";|&(".contains(byte));
                let is_program = role == Role::Command && (follows_operator || preceding_text.ends_with(b"\n"));
                edits.extend(self.new_start(word, is_program).map(|edit| (start, edit)));
            }
            start += word.len().max(1);
        }
        // Paths stay relative if they can, so that a command that prints them gives the same result each time.
        let needs_absolute_paths = !edits.is_empty() && self.leaves_task_dir();
        // From the end, so that the remaining offsets stay valid.
        for (start, (old_len, replacement)) in edits.into_iter().rev() {
            for (piece, offset) in text.origins[start..start + old_len].iter().rev() {
                pieces[*piece].text.remove(*offset);
            }
            // The agents of a batch from before format 6 may not know the placeholder.
            let is_absolute = (needs_absolute_paths || is_url_scheme(&text.bytes[..start]))
                && !self.job.derived.project_dir.is_unknown();
            let (piece, offset) = text.origins[start];
            pieces[piece]
                .text
                .splice(offset..offset, is_absolute.then_some(TASK_DIR_MARKER).into_iter().chain(replacement));
        }
        pieces
    }

    /// Returns the longest word at `start` that must be translated.
    fn find_path<'t>(&self, text: &'t PlainText, start: usize) -> Option<&'t [u8]> {
        let bytes = &text.bytes;
        let (preceding_text, rest) = bytes.split_at(start);
        let is_in_url_scheme =
            rest.starts_with(b"//") && (preceding_text.ends_with(b":") || is_url_scheme(preceding_text));
        if !matches!(rest[0], b'/' | b'.' | b'~') || !starts_path(preceding_text) || is_in_url_scheme {
            return None;
        }
        let ends_word = |end: &usize| bytes.get(*end).is_none_or(|byte| DELIMITERS.contains(byte));
        let ends = (start + 1..=bytes.len()).filter(|end| ends_word(end) || text.placeholder_ends.contains(end));
        let mut longest = None;
        for end in ends.take(MAX_WORD_ENDS) {
            let word = &bytes[start..end];
            let path = comparable(word, &self.job.derived.project_dir);
            // On their own, `/` and `..` are more likely a division and the way back from a subdirectory.
            let is_named = word.iter().any(|byte| !b"./".contains(byte)) || text.placeholder_ends.contains(&end);
            let is_declared = self.own_paths.includes(&path) || self.job.derived.translated_paths.includes(&path);
            if is_named && is_declared && is_translatable(&LocalPath::new(word)) {
                longest = Some(word);
                if ends_word(&end) {
                    break;
                }
            }
        }
        longest
    }

    /// Returns how many bytes at the start of `word` to replace, and their replacement. The names that the word shares
    /// with the task's path stay, so their quotes do too. Returns `None` if the replacement would need quotes.
    fn new_start(&self, word: &[u8], is_program: bool) -> Option<(usize, Vec<u8>)> {
        let local_path = self.job.derived.project_dir.local_path(word);
        let task_path = outside::to_task_path(&local_path);
        let mut new_names: Vec<&[u8]> = task_path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).collect();
        let mut old_start = word;
        // The first name of the word is always replaced. That of an absolute path is empty.
        while let Some(slash) = old_start.iter().rposition(|byte| *byte == b'/') {
            let name = &old_start[slash + 1..];
            if !matches!(name, b"" | b".") && new_names.pop_if(|new_name| *new_name == name).is_none() {
                break;
            }
            old_start = &old_start[..slash];
        }
        if !new_names.is_empty() {
            let replacement = new_names.join(&b'/');
            let needs_no_quotes = replacement.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(byte));
            return needs_no_quotes.then_some((old_start.len(), replacement));
        }
        // A path in the project loses the project's directory. Only a program or an option needs `./` in its place.
        let is_plain =
            matches!(word[old_start.len()..], [b'/', first, ..] if first.is_ascii_alphanumeric() && !is_program);
        Some(if is_plain { (old_start.len() + 1, Vec::new()) } else { (old_start.len(), b".".to_vec()) })
    }

    /// Returns `true` if the command may use a path from another directory than the task's own.
    fn leaves_task_dir(&self) -> bool {
        self.job.run.templates().iter().any(|template| {
            let text = template.expand_text(&[], 1);
            let mut words = text.split(|byte| DELIMITERS.contains(byte) || QUOTES.contains(byte));
            words.any(|word| matches!(word, b"cd" | b"pushd" | b"ln" | b"-C" | b"--chdir"))
        })
    }
}

impl PlainText {
    fn new(pieces: &[Piece<'_>]) -> Self {
        let mut text = Self { bytes: Vec::new(), origins: Vec::new(), placeholder_ends: BTreeSet::new() };
        for (index, piece) in pieces.iter().enumerate() {
            for (offset, byte) in piece.text.iter().enumerate().filter(|(_, byte)| !QUOTES.contains(byte)) {
                text.bytes.push(*byte);
                text.origins.push((index, offset));
            }
            if piece.placeholder.is_some() {
                text.placeholder_ends.insert(text.bytes.len());
            }
        }
        text
    }
}

/// Replaces the markers with placeholders.
fn resolve_markers(marked: &CommandArg) -> CommandArg {
    let mut arg = CommandArg::default();
    let mut placeholders = marked.placeholders.iter().peekable();
    for offset in 0..=marked.text.len() {
        while let Some((_, placeholder)) = placeholders.next_if(|(other, _)| *other as usize == offset) {
            arg.placeholders.push((arg.text.len() as u32, placeholder.clone()));
        }
        match marked.text.get(offset) {
            Some(&TASK_DIR_MARKER) => arg.placeholders.push((arg.text.len() as u32, AgentPlaceholder::TaskDirPrefix)),
            byte => arg.text.extend(byte),
        }
    }
    arg
}

/// Returns `true` if a path can start after this text: at the start of a word, after an option such as `-I`, or in a URL.
fn starts_path(preceding_text: &[u8]) -> bool {
    let letter_count = preceding_text.iter().rev().take_while(|byte| byte.is_ascii_alphabetic()).count();
    let before_option = match &preceding_text[..preceding_text.len() - letter_count] {
        [before @ .., b'-'] if letter_count > 0 => before,
        _ => preceding_text,
    };
    before_option.last().is_none_or(|byte| DELIMITERS.contains(byte)) || is_url_scheme(preceding_text)
}

/// Returns `true` if the text ends like `file://` or `sqlite:///`.
fn is_url_scheme(text: &[u8]) -> bool {
    text.ends_with(b"://") || text.ends_with(b":///")
}

fn is_translatable(path: &[u8]) -> bool {
    outside::is_outside(path) || path.starts_with(b"~/")
}

/// Returns the form in which paths are compared. All spellings of a path outside the project have the same one. A path
/// inside keeps its spelling, because a relative declaration does not cover an absolute path in the command.
fn comparable(path: &[u8], project: &ProjectDir) -> Vec<u8> {
    let local_path = project.local_path(path);
    let mut path = if outside::is_outside(&local_path) { local_path } else { LocalPath::new(path) }.to_vec();
    path.retain(|byte| !QUOTES.contains(byte));
    path
}

/// Returns the text of a glob before its first wildcard.
fn literal_start(glob: &[u8]) -> Vec<u8> {
    let mut end = 0;
    while glob.get(end).is_some_and(|byte| !b"*?[{".contains(byte)) {
        end += if glob[end] == b'\\' { 2 } else { 1 };
    }
    glob[..end.min(glob.len())].to_vec()
}

#[cfg(test)]
mod tests;
