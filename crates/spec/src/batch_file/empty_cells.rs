//! Warns about the inputs that an empty cell turns into a wider glob, as in `raw/{sample}/*`.
//!
//! Released versions accept these, and an empty prefix may be intended, so they are no errors.

use super::output_index::MAX_CHECKED_TASKS;
use super::{JobEntry, OPTIONAL_PATH_SYNTAX};
use crate::batch::{InputSpec, PathTemplate};
use crate::paths::printable_path;

pub(super) fn find_widened_globs(entry: &JobEntry) -> Vec<String> {
    let mut warnings = Vec::new();
    let paths = entry.job.inputs.iter().filter_map(InputSpec::path);
    for path in paths.filter(|path| path.has_glob() && path.has_placeholders() && !path.is_optional) {
        let optional = PathTemplate { is_optional: true, ..path.clone() };
        for index in 0..entry.array().count().min(MAX_CHECKED_TASKS) as u32 {
            let (values, number) = entry.task_values_and_number(index);
            let glob = path.expand_path(&values, number);
            if matches!(optional.is_skipped(&glob, &values, number), Ok(true)) {
                warnings.push(format!(
                    "warning: in row {number} of '{}', an empty value turns an input into '{}', which may match the files \
                     of other rows\n  hint: to skip the input in such rows, write {OPTIONAL_PATH_SYNTAX}",
                    entry.job.name,
                    printable_path(&glob)
                ));
                break;
            }
        }
    }
    warnings
}
