//! `--accept`: takes the files that are in the project for the result of a task.

use std::path::Path;

use titan_manager::journal::{CommittedContent, CommittedFile};
use titan_proto::files::LocalPath;
use titan_spec::paths::{DeclaredOutput, printable_path};

use super::{OutputState, RerunReason, ReusedFile, ReusedResult};
use crate::files::contents::content_at;
use crate::files::listing::{self, file_attributes};

/// Fails if a required output does not exist.
pub(super) fn existing_result(root: &Path, outputs: &[DeclaredOutput]) -> Result<ReusedResult, RerunReason> {
    let mut files = Vec::new();
    for output in outputs {
        let unreadable = |error: &dyn std::error::Error| RerunReason::Unacceptable {
            path: printable_path(output.local_pattern().text()),
            problem: error.to_string(),
        };
        let prefix_len = output.prefix_len();
        let mut add = |path, content, attributes| {
            files.push(ReusedFile {
                file: CommittedFile { path, prefix_len, content },
                attributes,
                state: OutputState::Intact,
            });
        };
        let existing = listing::list(root, [&output.to_optional_input()]).map_err(|error| unreadable(&error))?;
        if existing.is_empty() && !output.is_optional {
            return Err(RerunReason::MissingOutput(output.local_pattern().text().to_vec()));
        }
        for file in existing {
            let path: LocalPath = output.local_path(&file.task_path);
            let metadata = file.local_path.symlink_metadata().map_err(|error| unreadable(&error))?;
            if metadata.is_dir() {
                add(path, CommittedContent::Directory, Some(file_attributes(&metadata)));
            } else {
                let content = content_at(&file.local_path).map_err(|error| unreadable(&error))?;
                add(path, content, Some(file_attributes(&metadata)));
            }
        }
        if output.is_optional {
            add(output.local_glob(), CommittedContent::Omitted, None);
        }
    }
    Ok(ReusedResult { files, deleted_paths: Vec::new() })
}
