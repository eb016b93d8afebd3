//! Opens batches that titan 0.1.0 has stored (format 1). It stored the words that were typed, so they are parsed again here, with all that it
//! had recorded beside them: the result is the same batch as a value.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use clap::Parser;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use titan::Error;
use titan_config::pattern::language::Language;
use titan_config::text::printable;
use titan_config::values::combine::{Filter, Reading};
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_spec::batch::job::KernelRun;
use titan_spec::batch::lists::Earlier as Rules;
use titan_spec::batch::{Batch, FileMark, Job, Kind, Lists, Origin, Source, SourceKind, Values};
use titan_spec::batch_file::{RecordedFile, Surroundings};
use titan_spec::hosts::Environment;
use titan_store::intake::Intake;
use titan_store::specification::{Earlier, Heading, Specification};

use crate::commands::batch::BatchArgs;
use crate::commands::map::args::MapArgs;
use crate::commands::map::{self, job, lists, sources};
use crate::commands::{Cli, Command, batch};
use crate::exit::{self, Failure};
use crate::options::CommonOptions;

/// File in a batch's directory that says that its values are read by the present rules. Builds after 0.1.0 made it.
const MARK: &str = "tables";

/// All that titan 0.1.0 recorded of a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Recorded {
    heading: Heading,
    /// Words that were typed after `titan`.
    words: Vec<Vec<u8>>,
    /// Absolute path of the folder in which they were typed.
    folder: Vec<u8>,
    /// Cluster file that was found, if nobody named one.
    cluster: Option<(Vec<u8>, Origin)>,
    /// Variables that were copied for tasks.
    variables: Vec<(Vec<u8>, Vec<u8>)>,
    secret: u64,
    /// Seed of random orders.
    seed: u64,
    /// Names of the columns, as the sources' first lines gave them when the batch began.
    names: Vec<Vec<u8>>,
    /// All of stdin, if it was read before anything began.
    stdin: Option<Vec<u8>>,
    /// Number of slots that a kernel's work was divided for.
    slots: u32,
    /// The batch file, if the batch was made of one.
    file: Option<RecordedFile>,
}

pub(crate) fn convert(earlier: &Earlier<'_>) -> Result<Specification, Error> {
    let recorded = Recorded::read(earlier.body)?;
    let batch = recorded.batch(earlier.directory)?;
    Ok(Specification { heading: recorded.heading, secret: recorded.secret, batch })
}

/// Converts as much of a batch as is needed to end it: its hosts. If they can't be found out any more, there are none.
pub(crate) fn convert_hosts(earlier: &Earlier<'_>) -> Result<Specification, Error> {
    let recorded = Recorded::read(earlier.body)?;
    let found = recorded.command().and_then(|command| match &command {
        Command::Run(args) => recorded.begun(&args.common, Kind::Kernel),
        Command::Map(args) => recorded.begun(&args.common, Kind::Command),
        Command::Batch(args) => recorded.begun(&args.common, Kind::Command),
        _ => Err(none()),
    });
    let batch = found.unwrap_or_else(|failure| {
        crate::tell::to_stderr(&failure.text().unwrap_or_default());
        crate::tell::to_stderr(
            "titan: cannot determine the batch's hosts; any tasks still running will stop when the lease expires",
        );
        Batch::default()
    });
    Ok(Specification { heading: recorded.heading, secret: recorded.secret, batch })
}

/// Returns the mark of the file that a batch was made of. `body` is what titan 0.1.0 has recorded.
pub(crate) fn file_mark(body: &[u8]) -> Option<FileMark> {
    let file = Recorded::read(body).ok()?.file?;
    let path = PathBuf::from(OsString::from_vec(file.path));
    Some(FileMark { shown: path.clone(), path, text: BlobId(Sha256::digest(&file.text).into()) })
}

impl Recorded {
    fn read(body: &[u8]) -> Result<Self, Error> {
        codec::decode_long(body).map_err(Error::local)
    }

    /// Parses the words that were typed.
    fn command(&self) -> Result<Command, Failure> {
        let words = self.words.iter().cloned().map(OsString::from_vec);
        let parsed = Cli::try_parse_from(std::iter::once(OsString::from("titan")).chain(words));
        let parsed = parsed.map_err(|error| Failure::plain(exit::CANNOT_WRITE, error.to_string().trim_end()))?;
        parsed.command.ok_or_else(none)
    }

    fn folder(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.folder))
    }

    /// Makes the batch as it was begun, without its jobs.
    fn begun(&self, common: &CommonOptions, kind: Kind) -> Result<Batch, Failure> {
        let found = self.cluster.as_ref();
        let found = found.map(|(path, origin)| (PathBuf::from(OsStr::from_bytes(path)), *origin));
        let folder = self.folder().to_owned();
        let facts =
            Environment { current_dir: folder.clone(), found_before: Some(found), ..Environment::of_process()? };
        let place = common.place.request().resolve(&facts)?;
        common.batch_in(place, &self.heading.name, kind, folder)
    }

    fn batch(&self, directory: &Path) -> Result<Batch, Failure> {
        match self.command()? {
            Command::Run(args) => {
                let run = KernelRun { slots: self.slots, ..args.kernel.known()?.clone() };
                Ok(Batch { jobs: vec![run.into()], ..self.begun(&args.common, Kind::Kernel)? })
            }
            Command::Map(args) => self.map(&args, directory),
            Command::Batch(args) => self.file(&args),
            _ => Err(none()),
        }
    }

    fn file(&self, args: &BatchArgs) -> Result<Batch, Failure> {
        let batch = self.begun(&args.common, Kind::Command)?;
        let surroundings = Surroundings { recorded: self.file.clone(), ..Surroundings::of(&batch.cluster) };
        batch::load(args, &self.folder().join(&args.file), batch, surroundings)
    }

    fn map(&self, args: &MapArgs, directory: &Path) -> Result<Batch, Failure> {
        let mut batch = map::with_options(args, self.begun(&args.common, Kind::Command)?);
        let options = &args.values;
        let (command, after_command) =
            sources::split(&args.words, options.arg_sep.as_deref().unwrap_or(OsStr::new(":::")), None);
        let lists = self.lists(args, map::all_sources(args, after_command)?, directory)?;
        let whole = options.replace.as_deref().map_or(&b"{}"[..], OsStrExt::as_bytes);
        let language = Language { whole, names: &self.names, values: None, headers: &[], renamed: &[], plus: None };
        let env = self.variables.iter().map(|(name, value)| map::checks::set(name, value)).collect();
        let job = job::job(args, &batch, &command, &language, env, None)?;
        map::set_jobs(args, &mut batch, Job { values: Values::Lists(lists), ..job })?;
        Ok(batch)
    }

    /// Returns the lists as titan 0.1.0 read them.
    fn lists(&self, args: &MapArgs, mut sources: Vec<Source>, directory: &Path) -> Result<Lists, Failure> {
        let options = &args.values;
        let is_present = directory.join(MARK).exists();
        let reading = match is_present {
            true => lists::reading(options)?,
            false => Reading {
                end: lists::end(options, false)?,
                skips_empty: options.no_run_if_empty,
                columns: None,
                has_header: options.header.is_some(),
                at_once: options.max_args.map_or(1, |count| count.max(1) as usize),
                links_all: options.link,
                filter: Filter::default(),
            },
        };
        let is_single = sources.len() == 1 && !options.shuf;
        let once = lists::read_once(&sources);
        for source in &mut sources {
            let SourceKind::File(path) = &source.kind else { continue };
            let name = if path == "-" { "stdin".to_owned() } else { printable(&path.to_string_lossy()) };
            let is_pipe = is_single && (once.is_some() || Intake::is_kept(directory));
            match &self.stdin {
                Some(text) if once.as_ref() == Some(path) => {
                    source.kind = SourceKind::Text { name, text: text.clone() }
                }
                None if is_pipe => source.kind = SourceKind::Pipe { name },
                _ => {}
            }
        }
        let text = |separator: &OsStr| if separator == "\\t" { b"\t".to_vec() } else { separator.as_bytes().to_vec() };
        let earlier = (!is_present).then(|| Rules { separator: options.colsep.as_deref().map(text) });
        Ok(Lists {
            sources,
            reading,
            shuffle: options.shuf.then_some(self.seed),
            earlier,
            splitting: None,
            packing: None,
            names: Vec::new(),
        })
    }
}

fn none() -> Failure {
    Failure::plain(exit::CANNOT_WRITE, "the batch was started by a command that this version of Titan does not support")
}
