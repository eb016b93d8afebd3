//! The path of an input or an output with its placeholders, and what an empty value does to it.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};
use titan_config::templates::Template;

use crate::paths::{DeclaredInput, DeclaredOutput, InputKind, PathError, contains_slash_dot_slash, printable_path};
use crate::project_dir::ProjectDir;

/// The declaration of a file, a directory or a glob.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredPath", into = "StoredPath")]
pub struct PathTemplate {
    pub template: Template,
    /// Whether a task may lack the file, or have an empty value for its name.
    pub is_optional: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredPath {
    Required(Template),
    /// Since batch format 6.
    Optional {
        optional: Template,
    },
}

/// What a component of an expanded path consists of.
#[derive(Clone, Copy, Default)]
struct Component {
    has_text: bool,
    has_empty_cell: bool,
    has_filled_cell: bool,
}

impl Component {
    fn has_only_empty_cells(&self) -> bool {
        self.has_empty_cell && !self.has_filled_cell
    }
}

impl PathTemplate {
    /// Returns a declaration that stands for no path.
    pub fn skipped() -> Self {
        Self { template: Template::default(), is_optional: true }
    }

    /// Returns the inputs of a task. There is one, except with `-X` or if an optional path is skipped.
    pub fn inputs(
        &self,
        values: &[Vec<u8>],
        number: u64,
        project: &ProjectDir,
    ) -> Result<Vec<DeclaredInput>, PathError> {
        let is_glob = self.has_glob();
        let parse = |text: &Vec<u8>| {
            let input = DeclaredInput::new(&project.relativize(text, is_glob), is_glob)?;
            Ok(DeclaredInput { kind: self.input_kind(), ..input })
        };
        if is_glob && !self.is_optional {
            for values in self.values_per_path(values) {
                if self.components(values, number).iter().any(Component::has_only_empty_cells) {
                    return Err(PathError::WidenedGlob(printable_path(&self.expand_path(values, number))));
                }
            }
        }
        self.expand_checked(values, number)?.iter().map(parse).collect()
    }

    pub(super) fn input_kind(&self) -> InputKind {
        if self.is_optional { InputKind::Optional } else { InputKind::Required }
    }

    /// Like [`Self::inputs`], for outputs.
    pub fn outputs(
        &self,
        values: &[Vec<u8>],
        number: u64,
        project: &ProjectDir,
    ) -> Result<Vec<DeclaredOutput>, PathError> {
        let is_glob = self.has_glob();
        let parse = |text: &Vec<u8>| {
            let mut output = DeclaredOutput::new(&project.relativize(text, is_glob), is_glob)?;
            output.is_optional = self.is_optional;
            Ok(output)
        };
        self.expand_checked(values, number)?.iter().map(parse).collect()
    }

    /// Returns the paths as the user would write them.
    pub(crate) fn expand_checked(&self, values: &[Vec<u8>], number: u64) -> Result<Vec<Vec<u8>>, PathError> {
        let mut paths = Vec::new();
        for values in self.values_per_path(values) {
            let path = self.expand_path(values, number);
            if !self.is_skipped(&path, values, number)? {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Returns `true` if the path is optional, and a component has only empty values. Fails if empty values turn a
    /// required path into that of a directory around the file, or into an absolute one.
    pub(crate) fn is_skipped(&self, path: &[u8], values: &[Vec<u8>], number: u64) -> Result<bool, PathError> {
        if self.is_optional && path.is_empty() {
            return Ok(true);
        }
        let is_absolute = path.starts_with(b"/");
        if !is_absolute && !self.placeholders().any(|placeholder| placeholder.is_empty_cell(values)) {
            return Ok(false);
        }
        let components = self.components(values, number);
        if self.is_optional && components.iter().any(Component::has_only_empty_cells) {
            return Ok(true);
        }
        let last = components.iter().rfind(|name| name.has_text || name.has_empty_cell);
        if last.is_some_and(|name| !name.has_text) || (is_absolute && components[0].has_empty_cell) {
            return Err(if path.is_empty() { PathError::Empty } else { PathError::EmptyCell(printable_path(path)) });
        }
        if is_absolute && self.pieces(values, number)[0].text.is_empty() && !contains_slash_dot_slash(path) {
            return Err(PathError::AccidentallyAbsolute(printable_path(path)));
        }
        Ok(false)
    }

    fn components(&self, values: &[Vec<u8>], number: u64) -> Vec<Component> {
        let mut components = Vec::new();
        let mut current = Component::default();
        for piece in &self.pieces(values, number) {
            if piece.placeholder.is_some_and(|placeholder| placeholder.is_empty_cell(values)) {
                current.has_empty_cell = true;
                continue;
            }
            let is_cell = piece.placeholder.is_some_and(|placeholder| placeholder.selector().is_some());
            for (index, name) in piece.text.split(|byte| *byte == b'/').enumerate() {
                if index > 0 {
                    components.push(std::mem::take(&mut current));
                }
                current.has_text |= !matches!(name, b"" | b".");
                current.has_filled_cell |= is_cell && !name.is_empty();
            }
        }
        components.push(current);
        components
    }
}

impl Deref for PathTemplate {
    type Target = Template;

    fn deref(&self) -> &Template {
        &self.template
    }
}

impl DerefMut for PathTemplate {
    fn deref_mut(&mut self) -> &mut Template {
        &mut self.template
    }
}

impl From<Template> for PathTemplate {
    fn from(template: Template) -> Self {
        Self { template, is_optional: false }
    }
}

impl From<StoredPath> for PathTemplate {
    fn from(stored: StoredPath) -> Self {
        match stored {
            StoredPath::Required(template) => template.into(),
            StoredPath::Optional { optional } => Self { template: optional, is_optional: true },
        }
    }
}

impl From<PathTemplate> for StoredPath {
    fn from(PathTemplate { template, is_optional }: PathTemplate) -> Self {
        if is_optional { Self::Optional { optional: template } } else { Self::Required(template) }
    }
}
