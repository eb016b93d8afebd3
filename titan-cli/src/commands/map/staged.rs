//! Looks for files that were forgotten: tasks run elsewhere, or in folders of their own, but the first value or the program is a file here
//! that isn't declared.

use std::cell::LazyCell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use titan_config::cluster::Reach;
use titan_config::text::printable;
use titan_config::values::combine::Values;
use titan_engine::tasks::command::files;
use titan_project::files::listing::Local;
use titan_project::files::{TaskFiles, listing};
use titan_project::snapshot::list_job;
use titan_spec::batch::{Batch, Job};

use crate::exit::{self, Failure};

/// Checks the files of the first task. A refusal names the file, and the option to add.
pub(super) fn check(batch: &Batch, job: &Job, command: &[Vec<u8>], first: Option<&Values>) -> Result<(), Failure> {
    let away: Vec<&str> =
        batch.cluster.hosts.iter().filter(|host| host.reach != Reach::Local).map(|host| host.name.as_str()).collect();
    let files = match first {
        Some(values) if !away.is_empty() => {
            files(job, values, 1, true).map_err(|problem| Failure::plain(exit::USAGE, problem))?
        }
        // An invalid path fails its own task later, with a sentence.
        Some(values) => files(job, values, 1, true).unwrap_or_default(),
        None => TaskFiles::default(),
    };
    // A missing file fails its own task later, with a sentence.
    let staged: LazyCell<Vec<Local>, _> = LazyCell::new(|| {
        let shared = list_job(batch, job, None).unwrap_or_default().files;
        shared.into_iter().chain(listing::list(Path::new(""), &files.inputs).unwrap_or_default()).collect()
    });
    let is_unstaged = |word: &[u8]| {
        let path = Path::new(OsStr::from_bytes(word));
        let place = word.strip_prefix(b"./").unwrap_or(word);
        // Canonical paths are equal even if one has a `/./`, which marks where the path in the task's folder begins.
        let here = std::fs::canonicalize(path).unwrap_or_default();
        path.is_file() && !staged.iter().any(|local| local.place == place || local.path == here)
    };
    let refusal = |word: &[u8], option: &str| {
        let word = printable(&String::from_utf8_lossy(word));
        let problem = match away.is_empty() {
            _ if job.sync.is_some() => format!("'{word}' is a local file that --sync leaves out: add {option}"),
            true => format!("'{word}' is a local file, but tasks run in scratch directories: add {option} or --sync"),
            false => format!(
                "'{word}' is a local file, but tasks run on {}: add {option} to upload the file, or --sync \
                 to upload the current directory (on a shared file system, use --workdir DIR instead; to skip this check, use --no-stage-check)",
                away.join(", ")
            ),
        };
        Err(Failure::plain(exit::USAGE, problem))
    };
    // If all tasks run on this machine, a value may be meant as a mere name.
    let value = first.and_then(|values| values.first()).filter(|_| !away.is_empty());
    if let Some(value) = value.filter(|value| is_unstaged(value)) {
        return refusal(value, "-i {}");
    }
    let program = command.first().filter(|word| word.contains(&b'/') && word.first() != Some(&b'/'));
    if let Some(program) = program.filter(|word| is_unstaged(word)) {
        if Path::new(OsStr::from_bytes(program)).ancestors().any(|above| above.join("pyvenv.cfg").exists()) {
            let problem = format!(
                "'{}' is in a local virtual environment, which tasks do not get",
                printable(&String::from_utf8_lossy(program))
            );
            return Err(Failure::hinted(
                exit::USAGE,
                problem,
                "add --venv, and name the program without its directory",
            ));
        }
        return refusal(program, &format!("--base {}", printable(&String::from_utf8_lossy(program))));
    }
    Ok(())
}
