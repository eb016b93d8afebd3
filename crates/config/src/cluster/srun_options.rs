//! Parses the `srun` options of a Slurm pool, which is a group of nodes that Titan allocates on demand.

use std::collections::BTreeMap;

use titan_proto::command::GPU_RESOURCE;

use super::slurm::{self, AllocationRequest, MAX_NODES, SlurmNode};
use crate::ValueError;
use crate::ranges::{self, RangeError};
use crate::text::shorten;

/// Options that conflict with how Titan runs its agents. Each entry is `(short name, long name, hint)`, where the short
/// name is empty if the option has none.
const RESERVED_OPTIONS: [(&str, &str, &str); 8] = [
    ("-n", "--ntasks", "Titan starts one agent per node; use -N for the number of nodes and -c for the cores per node"),
    ("", "--ntasks-per-node", "Titan starts one agent per node; use -c for the cores per node"),
    ("-J", "--job-name", "Titan names each Slurm job after its batch"),
    ("-i", "--input", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("-o", "--output", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("", "--pty", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("-l", "--label", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("-D", "--chdir", "use --workdir to set the working directory of tasks"),
];
/// Common options that require a value. If the value were missing, `srun` would take the command that Titan appends as
/// the value.
const OPTIONS_REQUIRING_VALUE: [&str; 10] =
    ["-A", "-C", "-p", "-q", "--account", "--constraint", "--mem", "--mem-per-cpu", "--partition", "--qos"];
/// Values of `--time`, other than zero, that mean "no time limit".
const UNLIMITED_TIME_VALUES: [&str; 3] = ["-1", "INFINITE", "UNLIMITED"];

pub type SrunError = ValueError<SrunErrorKind>;

#[derive(Debug, thiserror::Error)]
pub enum SrunErrorKind {
    #[error("unclosed quote")]
    UnclosedQuote,
    #[error("'{arg}' is not an option")]
    NotAnOption { arg: String },
    #[error("{option} is not allowed")]
    Reserved { option: String },
    #[error("{option} requires a value")]
    MissingValue { option: String },
    #[error("invalid time limit in {option} {value}")]
    InvalidTimeLimit { option: String, value: String },
    #[error("invalid count in {option} {value}")]
    InvalidCount { option: String, value: String },
    #[error("-w {item} {source}")]
    InvalidNodeList { item: String, source: RangeError },
}

/// Parses shell-quoted `srun` options into an [`AllocationRequest`].
///
/// The arguments to pass on to `srun` are collected in [`SlurmNode::words`].
pub fn parse_srun_options(text: &str) -> Result<AllocationRequest, SrunError> {
    let args = shlex::split(text).ok_or(SrunErrorKind::UnclosedQuote)?;
    let node = SlurmNode {
        pool: slurm::NAME.to_owned(),
        words: Vec::new(),
        time: None,
        idle: slurm::DEFAULT_IDLE_TIMEOUT,
        cores: None,
        node: None,
        login_node: None,
    };
    let mut options = AllocationRequest { node, nodes: None, resources: BTreeMap::new() };
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next() {
        if !arg.starts_with('-') {
            let hint = "expected srun options, such as \"-p batch -c 8 -t 1h\"";
            return Err(SrunError::new(SrunErrorKind::NotAnOption { arg: shorten(&arg) }, hint));
        }
        let (name, inline_value) = split_option(&arg);
        if let Some((.., hint)) =
            RESERVED_OPTIONS.iter().find(|(short, long, _)| *long == name || (!short.is_empty() && *short == name))
        {
            return Err(SrunError::new(SrunErrorKind::Reserved { option: name }, *hint));
        }
        let mut take_value = || {
            let value = inline_value.clone().or_else(|| args.next_if(|next_arg| !next_arg.starts_with('-')));
            value.ok_or_else(|| SrunErrorKind::MissingValue { option: name.clone() })
        };
        match name.as_str() {
            "-N" | "--nodes" => {
                // Nodes are allocated on demand, so only the maximum of `2-4` or `1,2,4` matters.
                let counts = take_value()?
                    .split([',', '-'])
                    .map(|count| parse_count(&name, count))
                    .collect::<Result<Vec<_>, _>>()?;
                options.nodes = counts.into_iter().max();
            }
            "-w" | "--nodelist" => options.node.words.push(format!("--nodelist={}", take_value()?)),
            "-M" | "--cluster" | "--clusters" => options.node.words.push(format!("--clusters={}", take_value()?)),
            "-t" | "--time" => {
                let text = take_value()?;
                let is_zero = text.bytes().all(|byte| b"0:-".contains(&byte)) && text.starts_with('0');
                if is_zero || UNLIMITED_TIME_VALUES.iter().any(|unlimited| text.eq_ignore_ascii_case(unlimited)) {
                    options.node.words.push("--time=0".to_owned());
                    options.node.time = None;
                    continue;
                }
                let time_limit = slurm::time(&text).ok_or_else(|| {
                    let kind = SrunErrorKind::InvalidTimeLimit { option: name.clone(), value: shorten(&text) };
                    SrunError::new(kind, "expected a time such as 1h, 90m or 2-12:00:00")
                })?;
                options.node.words.push(format!("--time={}", time_limit.as_secs().div_ceil(60)));
                options.node.time = Some((time_limit, format!("-t {text}")));
            }
            "-c" | "--cpus-per-task" => {
                let text = take_value()?;
                options.node.cores = Some(parse_count(&name, &text)?);
                options.node.words.push(format!("--cpus-per-task={text}"));
            }
            "-G" | "--gpus" | "--gpus-per-node" | "--gpus-per-task" => {
                let text = take_value()?;
                options.resources.insert(GPU_RESOURCE.to_owned(), parse_gpu_request(&text).1);
                // `--gpus` is a total, which `AllocationRequest::hosts` later divides among the nodes.
                let option = if name.starts_with("--gpus-") { "--gpus-per-node" } else { "--gpus" };
                options.node.words.push(format!("{option}={text}"));
            }
            name if OPTIONS_REQUIRING_VALUE.contains(&name) => {
                let value = take_value()?;
                options.node.words.push(arg);
                // An inline value is already part of `arg`.
                options.node.words.extend(inline_value.is_none().then_some(value));
            }
            "--gres" => {
                let text = take_value()?;
                // Each resource has the form `NAME[:TYPE][:COUNT]`.
                for resource_spec in text.split(',') {
                    let mut fields = resource_spec.split(':');
                    let resource = fields.next().unwrap_or_default();
                    let count = fields.next_back().and_then(|count| count.parse().ok());
                    options.resources.insert(resource.to_owned(), count.unwrap_or(1));
                }
                options.node.words.push(format!("--gres={text}"));
            }
            _ => {
                options.node.words.push(arg);
                // Only `srun` knows whether this option takes a value. Assume so if the next argument has no leading
                // dash.
                options.node.words.extend(args.next_if(|next_arg| !next_arg.starts_with('-')));
            }
        }
    }
    // Expand the node list only to validate it.
    listed_nodes(&options.node)?;
    Ok(options)
}

/// Returns the node names in the `--nodelist` option of `node`. Returns an empty list if the option is missing, or if
/// its value is a file path, which Slurm reads itself.
pub(super) fn listed_nodes(node: &SlurmNode) -> Result<Vec<String>, SrunErrorKind> {
    let mut nodes = Vec::new();
    for item in node.option_value("--nodelist=").filter(|list| !list.contains('/')).into_iter().flat_map(ranges::split)
    {
        let max_additional_nodes = (MAX_NODES as usize).saturating_sub(nodes.len());
        let item_nodes = ranges::expand(item, max_additional_nodes);
        nodes.extend(item_nodes.map_err(|source| SrunErrorKind::InvalidNodeList { item: shorten(item), source })?);
    }
    Ok(nodes)
}

/// Splits a GPU request such as `a100:2` into the type prefix `a100:` and the count. A missing or invalid count is
/// treated as 1.
pub(super) fn parse_gpu_request(text: &str) -> (&str, u32) {
    let (type_prefix, count) = text.split_at(text.rfind(':').map_or(0, |colon| colon + 1));
    (type_prefix, count.parse().unwrap_or(1))
}

/// Splits an argument such as `-N4` or `--nodes=4` into the option name and its inline value, if any.
fn split_option(arg: &str) -> (String, Option<String>) {
    if arg.starts_with("--") {
        let parts = arg.split_once('=').map(|(name, value)| (name.to_owned(), Some(value.to_owned())));
        return parts.unwrap_or((arg.to_owned(), None));
    }
    let end = arg.char_indices().nth(2).map_or(arg.len(), |(offset, _)| offset);
    let (name, value) = arg.split_at(end);
    (name.to_owned(), (!value.is_empty()).then(|| value.trim_start_matches('=').to_owned()))
}

fn parse_count(option: &str, text: &str) -> Result<u32, SrunError> {
    text.parse().ok().filter(|count| (1..=MAX_NODES).contains(count)).ok_or_else(|| {
        let kind = SrunErrorKind::InvalidCount { option: option.to_owned(), value: shorten(text) };
        SrunError::new(kind, format!("expected a number from 1 to {MAX_NODES}"))
    })
}
