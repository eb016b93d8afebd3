//! The placeholders `{inputs}` and `{outputs}` of a batch file, which stand for the declared paths of a task.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Placeholder, Template, TemplateSegment};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    Inputs,
    Outputs,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList {
    pub kind: FileKind,
    /// The indexes of the job's declarations.
    pub declarations: Range<usize>,
    /// Selects all values, and has the modifier to apply to each path.
    pub modifier: Box<Placeholder>,
}

impl FileKind {
    /// Returns the name of the placeholder, which is also the key of the declarations.
    pub fn name(self) -> &'static str {
        match self {
            Self::Inputs => "inputs",
            Self::Outputs => "outputs",
        }
    }
}

/// Returns the paths of the declaration at an index.
pub type PathLookup<'a> = &'a dyn Fn(FileKind, usize) -> Vec<Vec<u8>>;

impl Template {
    pub fn file_lists(&self) -> impl Iterator<Item = &FileList> {
        self.placeholders().filter_map(|placeholder| match placeholder {
            Placeholder::Files(list) => Some(list),
            _ => None,
        })
    }

    /// Replaces each [`Placeholder::Files`] with the paths of one task.
    #[must_use]
    pub fn bind_files(&self, paths_of: PathLookup<'_>) -> Self {
        let mut bound = self.clone();
        for segment in &mut bound.segments {
            if let TemplateSegment::Placeholder(Placeholder::Files(FileList { kind, declarations, modifier })) = segment
            {
                let paths: Vec<Vec<u8>> = declarations.flat_map(|index| paths_of(*kind, index)).collect();
                *segment = TemplateSegment::Placeholder(Placeholder::Paths(modifier.expand_values(&paths)));
            }
        }
        bound
    }
}
