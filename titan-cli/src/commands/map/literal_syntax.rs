//! Detects option values whose syntax has a meaning in GNU parallel or in a shell, but which Titan takes literally.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::templates::value_scope::ValueScope;
use titan_config::text::printable;

use super::args::MapArgs;

/// Returns a warning for each such value. `scope` defines the placeholders.
pub(super) fn find_warnings(args: &MapArgs, scope: &ValueScope<'_>) -> Vec<String> {
    let MapArgs { printing, process, common, .. } = args;
    // The parser fails only on text that looks like a placeholder.
    let has_placeholder = |text: &[u8]| scope.parse(text).map_or(true, |template| template.has_placeholders());
    let one_file = "one file covers all tasks";
    let paths = [
        ("--results", printing.results.as_deref(), "each task gets a numbered directory in it"),
        ("--joblog", printing.joblog.as_deref(), one_file),
        ("--report", common.reporting.report.as_deref(), one_file),
        ("--metrics", common.reporting.metrics.as_deref(), one_file),
        ("--tmpdir", printing.tmpdir.as_deref(), "one directory holds the files of all tasks"),
        ("--workdir", process.workdir.as_deref().map(Path::new), "use -s 'cd {} && COMMAND'"),
    ];
    let path_warnings = paths.into_iter().filter_map(|(option, path, hint)| {
        let path = path?;
        let problem = if has_placeholder(path.as_os_str().as_bytes()) {
            format!("placeholders are not replaced in this path; {hint}")
        } else {
            describe_special_path(option, path)?.to_owned()
        };
        Some(format!("{option} {}: {problem}", printable(&path.to_string_lossy())))
    });
    path_warnings.collect()
}

fn describe_special_path(option: &str, path: &Path) -> Option<&'static str> {
    let is_table =
        path.extension().is_some_and(|extension| ["csv", "tsv", "json"].iter().any(|name| extension == *name));
    Some(match (option, path.as_os_str().as_bytes()) {
        ("--joblog", [b'+', ..]) => {
            "the + is part of the file name, and the file is not appended to; to continue a log, use --resume"
        }
        ("--joblog", b"-") => "this writes a file named '-'; for stdout, use /dev/stdout",
        ("--results", b"-") => "this creates a directory named '-'; to print the results, use --json",
        ("--results", [b'~', b'/', ..]) => "this creates a directory named '~'; for your home directory, use $HOME",
        ("--results", _) if is_table => {
            "this creates a directory, which contains results.csv; for a single file, use --json or 'titan export'"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::{Cli, CliCommand};

    fn warnings(flags: &str) -> Vec<String> {
        let Some(CliCommand::Map(args)) = Cli::parse_from(format!("titan map {flags}").split(' ')).command else {
            panic!("expected a map command")
        };
        let scope = ValueScope { column_names: &[b"name".to_vec()], value_count: Some(1), ..ValueScope::STANDARD };
        find_warnings(&args, &scope)
    }

    #[test]
    fn special_syntax_causes_one_warning() {
        for (flags, expected) in [
            ("--results out-{}", "--results out-{}: placeholders are not replaced"),
            ("--results {2}.csv", "--results {2}.csv: placeholders"),
            ("--joblog {name}.log", "--joblog {name}.log: placeholders"),
            ("--report {#}.html", "--report {#}.html: placeholders"),
            ("--metrics {.}", "--metrics {.}: placeholders"),
            ("--wd {//}", "--workdir {//}: placeholders"),
            ("--joblog +log", "--joblog +log: the + is part of the file name"),
            ("--joblog -", "--joblog -: this writes a file"),
            ("--results -", "--results -: this creates a directory"),
            ("--results=~/out", "--results ~/out: this creates a directory named '~'"),
            ("--results out.csv", "--results out.csv: this creates a directory"),
        ] {
            let warnings = warnings(flags);
            assert!(matches!(&warnings[..], [warning] if warning.starts_with(expected)), "{warnings:?}");
        }
    }

    #[test]
    fn ordinary_values_cause_no_warning() {
        let flags = r#"--results run-1.0 --joblog ./+log.tsv --wd ~/src --env HOME --env JSON={"a":1} -o {}.out"#;
        assert_eq!(warnings(flags), [""; 0]);
    }
}
