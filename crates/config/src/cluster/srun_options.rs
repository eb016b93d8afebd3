//! Parses the `srun` options of a Slurm pool.

use std::collections::BTreeMap;

use titan_proto::command::GPU_RESOURCE;

use super::slurm::{Asked, IDLE, MOST_NODES, NAME, SlurmNode, time};
use crate::ValueError;
use crate::ranges::{self, RangeError};
use crate::text::shorten;

/// Options that titan says itself, since each node is a job with one task.
const OWN: [(&str, &str, &str); 8] = [
    ("-n", "--ntasks", "Titan starts one agent per node; use -N for the number of nodes and -c for the cores per node"),
    ("", "--ntasks-per-node", "Titan starts one agent per node; use -c for the cores per node"),
    ("-J", "--job-name", "Titan names each Slurm job after its batch"),
    ("-i", "--input", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("-o", "--output", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("", "--pty", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("-l", "--label", "Titan uses the Slurm job's stdin and stdout to communicate with the agent"),
    ("-D", "--chdir", "use --workdir to set the working directory of tasks"),
];
/// Common options that would take Titan's command for their missing value.
const WITH_VALUE: [&str; 10] =
    ["-A", "-C", "-p", "-q", "--account", "--constraint", "--mem", "--mem-per-cpu", "--partition", "--qos"];
/// The spellings of "no time limit", besides zero.
const UNLIMITED: [&str; 3] = ["-1", "INFINITE", "UNLIMITED"];

pub type SrunError = ValueError<SrunProblem>;

#[derive(Debug, thiserror::Error)]
pub enum SrunProblem {
    #[error("unclosed quote")]
    UnclosedQuote,
    #[error("'{word}' is not an option")]
    NotAnOption { word: String },
    #[error("{option} is not allowed")]
    Reserved { option: String },
    #[error("{option} requires a value")]
    MissingValue { option: String },
    #[error("invalid time limit in {option} {value}")]
    TimeLimit { option: String, value: String },
    #[error("invalid count in {option} {value}")]
    Count { option: String, value: String },
    #[error("-w {item} {source}")]
    NodeList { item: String, source: RangeError },
}

pub fn parse_srun_options(text: &str) -> Result<Asked, SrunError> {
    let words = shlex::split(text).ok_or(SrunProblem::UnclosedQuote)?;
    let node = SlurmNode { pool: NAME.to_owned(), words: Vec::new(), time: None, idle: IDLE, cores: None, node: None };
    let mut asked = Asked { node, nodes: None, resources: BTreeMap::new() };
    let mut words = words.into_iter().peekable();
    while let Some(word) = words.next() {
        if !word.starts_with('-') {
            let hint = "expected srun options, such as \"-p batch -c 8 -t 1h\"";
            return Err(SrunError::new(SrunProblem::NotAnOption { word: shorten(&word) }, hint));
        }
        let (name, joined) = split(&word);
        if let Some((.., why)) =
            OWN.iter().find(|(short, long, _)| *long == name || (!short.is_empty() && *short == name))
        {
            return Err(SrunError::new(SrunProblem::Reserved { option: name }, *why));
        }
        let mut value = || {
            let next = joined.clone().or_else(|| words.next_if(|next| !next.starts_with('-')));
            next.ok_or_else(|| SrunProblem::MissingValue { option: name.clone() })
        };
        match name.as_str() {
            "-N" | "--nodes" => {
                // Nodes are allocated on demand, so only the maximum of `2-4` or `1,2,4` matters.
                let counts =
                    value()?.split([',', '-']).map(|count| number(&name, count)).collect::<Result<Vec<_>, _>>()?;
                asked.nodes = counts.into_iter().max();
            }
            "-w" | "--nodelist" => asked.node.words.push(format!("--nodelist={}", value()?)),
            "-M" | "--cluster" | "--clusters" => asked.node.words.push(format!("--clusters={}", value()?)),
            "-t" | "--time" => {
                let text = value()?;
                let is_zero = text.bytes().all(|byte| b"0:-".contains(&byte)) && text.starts_with('0');
                if is_zero || UNLIMITED.iter().any(|word| text.eq_ignore_ascii_case(word)) {
                    asked.node.words.push("--time=0".to_owned());
                    asked.node.time = None;
                    continue;
                }
                let time = time(&text).ok_or_else(|| {
                    let problem = SrunProblem::TimeLimit { option: name.clone(), value: shorten(&text) };
                    SrunError::new(problem, "expected a time such as 1h, 90m or 2-12:00:00")
                })?;
                asked.node.words.push(format!("--time={}", time.as_secs().div_ceil(60)));
                asked.node.time = Some((time, format!("-t {text}")));
            }
            "-c" | "--cpus-per-task" => {
                let text = value()?;
                asked.node.cores = Some(number(&name, &text)?);
                asked.node.words.push(format!("--cpus-per-task={text}"));
            }
            "-G" | "--gpus" | "--gpus-per-node" | "--gpus-per-task" => {
                let text = value()?;
                asked.resources.insert(GPU_RESOURCE.to_owned(), gpu_request(&text).1);
                // `hosts` divides the total among the nodes.
                let option = if name.starts_with("--gpus-") { "--gpus-per-node" } else { "--gpus" };
                asked.node.words.push(format!("{option}={text}"));
            }
            name if WITH_VALUE.contains(&name) => {
                let value = value()?;
                asked.node.words.push(word);
                asked.node.words.extend(joined.is_none().then_some(value));
            }
            "--gres" => {
                let text = value()?;
                for part in text.split(',') {
                    let mut parts = part.split(':');
                    let resource = parts.next().unwrap_or_default();
                    let count = parts.next_back().and_then(|count| count.parse().ok());
                    asked.resources.insert(resource.to_owned(), count.unwrap_or(1));
                }
                asked.node.words.push(format!("--gres={text}"));
            }
            _ => {
                asked.node.words.push(word);
                // Whether it has a value is srun's business: what begins without a dash belongs to it.
                asked.node.words.extend(words.next_if(|next| !next.starts_with('-')));
            }
        }
    }
    listed_nodes(&asked.node)?;
    Ok(asked)
}

/// Returns the nodes that `--nodelist` names. A list that is a file is left to Slurm.
pub(super) fn listed_nodes(node: &SlurmNode) -> Result<Vec<String>, SrunProblem> {
    let mut nodes = Vec::new();
    for item in node.option("--nodelist=").filter(|list| !list.contains('/')).into_iter().flat_map(ranges::split) {
        let room = (MOST_NODES as usize).saturating_sub(nodes.len());
        let expanded = ranges::expand(item, room);
        nodes.extend(expanded.map_err(|source| SrunProblem::NodeList { item: shorten(item), source })?);
    }
    Ok(nodes)
}

/// Splits `a100:2` into `a100:` and the number.
pub(super) fn gpu_request(text: &str) -> (&str, u32) {
    let (kind, count) = text.split_at(text.rfind(':').map_or(0, |colon| colon + 1));
    (kind, count.parse().unwrap_or(1))
}

/// Splits an option from a value that is joined to it: `-N4`, `--nodes=4`.
fn split(word: &str) -> (String, Option<String>) {
    if word.starts_with("--") {
        let parts = word.split_once('=').map(|(name, value)| (name.to_owned(), Some(value.to_owned())));
        return parts.unwrap_or((word.to_owned(), None));
    }
    let end = word.char_indices().nth(2).map_or(word.len(), |(at, _)| at);
    let (name, value) = word.split_at(end);
    (name.to_owned(), (!value.is_empty()).then(|| value.trim_start_matches('=').to_owned()))
}

fn number(name: &str, text: &str) -> Result<u32, SrunError> {
    text.parse().ok().filter(|number| (1..=MOST_NODES).contains(number)).ok_or_else(|| {
        let problem = SrunProblem::Count { option: name.to_owned(), value: shorten(text) };
        SrunError::new(problem, format!("expected a number from 1 to {MOST_NODES}"))
    })
}
