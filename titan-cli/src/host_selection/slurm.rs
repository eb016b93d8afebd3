//! `--slurm`: nodes that Slurm is asked for, or those of the job that titan itself runs in.

use std::env;
use std::ffi::OsString;
use std::process::{Command, Stdio};

use titan_config::cluster::slots::Jobs;
use titan_config::cluster::slurm::{Asked, NAME};
use titan_config::cluster::{Host, Reach};
use titan_config::text::printable;

use super::with_slots;
use crate::exit::{self, Failure};

/// Options of srun, and none of titan's, that somebody may write alone.
const ALONE: [&str; 15] = [
    "--account",
    "--clusters",
    "--constraint",
    "--cpus-per-task",
    "--exclusive",
    "--gpus",
    "--gpus-per-node",
    "--gres",
    "--mem",
    "--mem-per-cpu",
    "--nodelist",
    "--nodes",
    "--partition",
    "--qos",
    "--time",
];

/// Short options of srun, and none of titan's.
const ALONE_AND_SHORT: [&str; 6] = ["-A", "-G", "-c", "-p", "-t", "-w"];

/// Joins `--slurm` with the options of srun if these are its next word. Other words after it have nothing to do with it.
pub(crate) fn joined(words: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    let mut words = words.peekable();
    std::iter::from_fn(move || {
        let word = words.next()?;
        let is_asked = |next: &OsString| {
            let next = next.to_string_lossy();
            let name = next.split('=').next().unwrap_or_default();
            let is_short = ALONE_AND_SHORT.iter().any(|short| next.starts_with(short));
            next.starts_with('-') && (next.trim().contains(char::is_whitespace) || ALONE.contains(&name) || is_short)
        };
        match word == "--slurm" {
            true => words.next_if(is_asked).map_or(Some(word), |options| {
                let mut whole = OsString::from("--slurm=");
                whole.push(options);
                Some(whole)
            }),
            false => Some(word),
        }
    })
}

/// Returns the hosts for `--slurm`.
pub(super) fn nodes(words: Option<&str>, jobs: Option<Jobs>) -> Result<Vec<Host>, Failure> {
    let wrong = |problem: String| Failure::plain(exit::USAGE, format!("--slurm: {problem}"));
    let asked = Asked::parse(words.unwrap_or_default()).map_err(wrong)?;
    // Keys of a host that don't come from the words.
    let like = with_slots(Host::new(NAME, Reach::Local), None, jobs);
    match (words, env::var("SLURM_JOB_NODELIST")) {
        (None, Ok(list)) => Ok(own_nodes(&list)?.into_iter().map(|node| own(&asked, &like, node)).collect()),
        (None, Err(_)) => {
            let problem = "--slurm requires srun options, because Titan is not running inside a Slurm allocation";
            Err(Failure::hinted(exit::USAGE, problem, "pass srun options, such as --slurm='-p batch -c 8 -t 1h -N 4'"))
        }
        (Some(_), _) => Ok(asked.hosts(&like, asked.max_nodes())),
    }
}

/// Returns a node of the job that titan runs in.
fn own(asked: &Asked, like: &Host, node: String) -> Host {
    let mut host = asked.hosts(&Host { name: node.clone(), ..like.clone() }, 1).remove(0);
    if let Reach::Slurm(lent) = &mut host.reach {
        lent.node = Some(node);
    }
    host
}

/// Has Slurm spell out a list such as `n[1-4]`.
fn own_nodes(list: &str) -> Result<Vec<String>, Failure> {
    let mut scontrol = Command::new("scontrol");
    let output = scontrol.args(["show", "hostnames", list]).stdin(Stdio::null()).output();
    let output =
        output.map_err(|error| Failure::plain(exit::USAGE, format!("--slurm: cannot run scontrol: {error}")))?;
    let nodes: Vec<String> = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
    match nodes.is_empty() {
        false => Ok(nodes),
        true => {
            let said = printable(String::from_utf8_lossy(&output.stderr).trim());
            Err(Failure::plain(
                exit::USAGE,
                format!("--slurm: cannot list the nodes of the current allocation: {said}"),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_srun_belong_to_slurm_and_others_do_not() {
        let joined = |words: &[&str]| {
            joined(words.iter().map(OsString::from)).map(|word| word.into_string().unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(joined(&["map", "--slurm", "-p batch -N 4", "x"]), ["map", "--slurm=-p batch -N 4", "x"]);
        assert_eq!(joined(&["map", "--slurm", "--mem=9G", "x"]), ["map", "--slurm=--mem=9G", "x"]);
        assert_eq!(joined(&["map", "--slurm", "-c2", "x"]), ["map", "--slurm=-c2", "x"]);
        for words in
            [["map", "--slurm", "-s", "a b"], ["map", "--slurm=-N4", "-k", "x"], ["map", "--slurm", "a b", "x"]]
        {
            assert_eq!(joined(&words), words);
        }
    }
}
