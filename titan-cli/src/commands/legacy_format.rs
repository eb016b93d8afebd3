//! Loads batches that were stored by Titan 0.1.0 (format 1).
//!
//! That version stored the command line instead of a batch specification. This module parses the command line again and
//! combines it with the other stored fields to rebuild the specification.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan::Error;
use titan_config::templates::parser::Syntax;
use titan_config::templates::value_scope::ValueScope;
use titan_config::text::printable;
use titan_config::values::combine::ValueReadOptions;
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_spec::batch::job::KernelRun;
use titan_spec::batch::lists::LegacyListOptions;
use titan_spec::batch::{
    Batch, BatchFileInfo, BatchKind, ClusterFileOrigin, Job, JobValues, ListSource, ListSourceKind, ValueLists,
};
use titan_spec::batch_file::{BatchFileContext, LegacyBatchFile};
use titan_spec::hosts::HostSelectionEnv;
use titan_store::saved_pipe::SavedPipe;
use titan_store::specification::{BatchHeader, BatchSpecification, LegacySpecification};

use crate::commands::batch::BatchArgs;
use crate::commands::map::args::MapArgs;
use crate::commands::map::{self, job, lists, sources};
use crate::commands::{CliCommand, batch, parser};
use crate::exit::{self, CliError};
use crate::options::CommonOptions;

/// Marker file in the batch directory, created by builds after 0.1.0. If it exists, values are parsed with the current
/// rules instead of the 0.1.0 rules.
const CURRENT_RULES_MARKER_FILE: &str = "tables";

/// The record that Titan 0.1.0 stored for a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LegacyBatchRecord {
    header: BatchHeader,
    /// The command-line arguments, without the program name.
    args: Vec<Vec<u8>>,
    /// Absolute path of the directory in which the command was run.
    working_dir: Vec<u8>,
    /// The cluster file that was discovered automatically, if none was specified.
    cluster_file: Option<(Vec<u8>, ClusterFileOrigin)>,
    /// Environment variables that were captured for the tasks.
    env: Vec<(Vec<u8>, Vec<u8>)>,
    /// The random number from which the batch's tokens and keys are derived.
    secret: u64,
    /// Seed for the order of the values with `--shuf`.
    shuffle_seed: u64,
    /// Column names from the header lines of the value sources, as read when the batch started.
    column_names: Vec<Vec<u8>>,
    /// The contents of stdin, if it was read in full before the batch started.
    stdin: Option<Vec<u8>>,
    /// Total number of task slots that was assumed when a kernel's work was divided into tasks.
    slots: u32,
    /// The batch file, for a batch started with `titan batch`.
    batch_file: Option<LegacyBatchFile>,
}

/// Rebuilds the full specification of a legacy batch.
pub(crate) fn convert(legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
    let record = LegacyBatchRecord::decode(legacy.body)?;
    let batch = record.to_batch(legacy.batch_dir)?;
    Ok(BatchSpecification { header: record.header, secret: record.secret, batch })
}

/// Rebuilds only the hosts of a legacy batch, which is enough to cancel it.
///
/// If the hosts can no longer be resolved, prints a warning and returns a batch without hosts.
pub(crate) fn convert_hosts(legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
    let record = LegacyBatchRecord::decode(legacy.body)?;
    let result = record.parse_command().and_then(|command| match &command {
        CliCommand::Run(args) => record.base_batch(&args.common, BatchKind::Kernel),
        CliCommand::Map(args) => record.base_batch(&args.common, BatchKind::Command),
        CliCommand::Batch(args) => record.base_batch(&args.common, BatchKind::Command),
        _ => Err(unsupported_command()),
    });
    let batch = result.unwrap_or_else(|error| {
        crate::stdio::print_stderr(&error.render().unwrap_or_default());
        crate::stdio::print_stderr(
            "titan: cannot determine the batch's hosts; any tasks still running will stop when the lease expires",
        );
        Batch::default()
    });
    Ok(BatchSpecification { header: record.header, secret: record.secret, batch })
}

/// Rebuilds only the working directory of a legacy batch, which needs none of the user's files.
pub(crate) fn convert_working_dir(legacy: &LegacySpecification<'_>) -> Result<BatchSpecification, Error> {
    let record = LegacyBatchRecord::decode(legacy.body)?;
    let batch = Batch { working_dir: record.working_dir().to_owned(), ..Batch::default() };
    Ok(BatchSpecification { header: record.header, secret: record.secret, batch })
}

/// Returns the path and hash of the batch file that a legacy batch was created from.
pub(crate) fn batch_file_info(encoded_record: &[u8]) -> Option<BatchFileInfo> {
    let file = LegacyBatchRecord::decode(encoded_record).ok()?.batch_file?;
    let path = PathBuf::from(OsString::from_vec(file.path));
    Some(BatchFileInfo {
        display_path: path.clone(),
        path,
        content_hash: BlobId::of(&file.text),
        ..BatchFileInfo::default()
    })
}

impl LegacyBatchRecord {
    fn decode(encoded_record: &[u8]) -> Result<Self, Error> {
        codec::decode_large(encoded_record).map_err(Error::local)
    }

    /// Parses the stored command line.
    fn parse_command(&self) -> Result<CliCommand, CliError> {
        let args = self.args.iter().cloned().map(OsString::from_vec);
        let parse_result = parser::parse(std::iter::once(OsString::from("titan")).chain(args));
        let cli = parse_result.map_err(|error| CliError::new(exit::CANNOT_WRITE, error.to_string().trim_end()))?;
        cli.command.ok_or_else(unsupported_command)
    }

    fn working_dir(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.working_dir))
    }

    /// Builds the batch with its original hosts and settings, but without jobs.
    fn base_batch(&self, common: &CommonOptions, kind: BatchKind) -> Result<Batch, CliError> {
        let cluster_file = self.cluster_file.as_ref();
        let cluster_file = cluster_file.map(|(path, origin)| (PathBuf::from(OsStr::from_bytes(path)), *origin));
        let working_dir = self.working_dir().to_owned();
        let selection_env = HostSelectionEnv {
            current_dir: working_dir.clone(),
            previous_cluster_file: Some(cluster_file),
            ..HostSelectionEnv::from_process()?
        };
        let selection = common.hosts.to_request().resolve(&selection_env)?;
        common.new_batch_with_hosts(selection, &self.header.name, kind, working_dir)
    }

    /// Builds the complete batch, including its jobs.
    fn to_batch(&self, batch_dir: &Path) -> Result<Batch, CliError> {
        match self.parse_command()? {
            CliCommand::Run(args) => {
                let kernel_run = KernelRun { slots: self.slots, ..args.kernel.kernel_run()?.clone() };
                Ok(Batch { jobs: vec![kernel_run.into()], ..self.base_batch(&args.common, BatchKind::Kernel)? })
            }
            CliCommand::Map(args) => self.build_map_batch(&args, batch_dir),
            CliCommand::Batch(args) => self.build_batch_from_file(&args),
            _ => Err(unsupported_command()),
        }
    }

    fn build_batch_from_file(&self, args: &BatchArgs) -> Result<Batch, CliError> {
        let batch = self.base_batch(&args.common, BatchKind::Command)?;
        let context =
            BatchFileContext { legacy_file: self.batch_file.clone(), ..BatchFileContext::for_cluster(&batch.cluster) };
        batch::load_jobs(args, &self.working_dir().join(&args.file), batch, context)
    }

    fn build_map_batch(&self, args: &MapArgs, batch_dir: &Path) -> Result<Batch, CliError> {
        let mut batch = map::apply_options(args, self.base_batch(&args.common, BatchKind::Command)?);
        let value_options = &args.values;
        let (command, command_line_sources) = sources::split_command(
            &args.command_and_sources,
            value_options.arg_sep.as_deref().unwrap_or(OsStr::new(":::")),
            None,
        );
        let value_lists = self.value_lists(args, map::collect_sources(args, command_line_sources)?, batch_dir)?;
        let default_placeholder = value_options.replace.as_deref().map_or(&b"{}"[..], OsStrExt::as_bytes);
        let syntax = Syntax { default_placeholder, is_stored: true, ..ValueScope::STANDARD.syntax };
        let scope = ValueScope { syntax, column_names: &self.column_names, ..ValueScope::STANDARD };
        let env: Vec<_> = self.env.iter().map(|(name, value)| map::checks::literal_env(name, value)).collect();
        let job = job::build(args, &batch, &command, &scope, &env, None)?;
        map::set_jobs(args, &mut batch, Job { values: JobValues::Lists(value_lists), ..job })?;
        Ok(batch)
    }

    /// Builds the value lists, using the parsing rules that applied when the batch started.
    fn value_lists(
        &self,
        args: &MapArgs,
        mut sources: Vec<ListSource>,
        batch_dir: &Path,
    ) -> Result<ValueLists, CliError> {
        let value_options = &args.values;
        let uses_current_rules = batch_dir.join(CURRENT_RULES_MARKER_FILE).exists();
        let read_options = if uses_current_rules {
            lists::parse_read_options(value_options)?
        } else {
            ValueReadOptions {
                delimiter: lists::parse_delimiter(value_options, /* has_columns */ false)?,
                skips_empty_values: value_options.no_run_if_empty,
                column_format: None,
                has_header: value_options.header.is_some(),
                rows_per_task: value_options.max_args.map_or(1, |count| count.max(1) as usize),
                links_all_sources: value_options.link,
                ..ValueReadOptions::default()
            }
        };
        // The command line names only files. Restore the sources that were actually pipes: a pipe was either read in
        // full and stored in this record, or streamed while the batch ran. Only a single, unshuffled source can stream.
        let allows_streaming = sources.len() == 1 && !value_options.shuf;
        let read_once_path = lists::find_pipe(&sources);
        for source in &mut sources {
            let ListSourceKind::File(path) = &source.kind else { continue };
            let display_name = if path == "-" { "stdin".to_owned() } else { printable(&path.to_string_lossy()) };
            let is_streamed_pipe = allows_streaming && (read_once_path.is_some() || SavedPipe::exists(batch_dir));
            match &self.stdin {
                Some(text) if read_once_path.as_ref() == Some(path) => {
                    source.kind = ListSourceKind::BufferedPipe { name: display_name, text: text.clone() }
                }
                None if is_streamed_pipe => source.kind = ListSourceKind::Pipe { name: display_name },
                _ => {}
            }
        }
        let unescape_separator =
            |separator: &OsStr| if separator == "\\t" { b"\t".to_vec() } else { separator.as_bytes().to_vec() };
        let legacy_options = (!uses_current_rules)
            .then(|| LegacyListOptions { separator: value_options.colsep.as_deref().map(unescape_separator) });
        Ok(ValueLists {
            sources,
            read_options,
            legacy_shuffle_seed: value_options.shuf.then_some(self.shuffle_seed),
            legacy_options,
            split_rules: None,
            packing: None,
            column_names: Vec::new(),
        })
    }
}

fn unsupported_command() -> CliError {
    CliError::new(exit::CANNOT_WRITE, "the batch was started by a command that this version of Titan does not support")
}
