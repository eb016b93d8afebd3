//! Starts a batch from a batch file, and finishes it in a later invocation of the program.
//!
//! ```sh
//! cargo run --example pipeline -- run examples/etl.toml            # on the local machine
//! cargo run --example pipeline -- detach examples/etl.toml render1 # runs on the hosts; prints an ID and exits
//! cargo run --example pipeline -- finish ID                        # downloads results, resumes, or retries
//! ```

use std::process::ExitCode;

use titan::{Batch, BatchFile, BatchState, Cluster, Error, Run, TaskStatus};

/// The exit code for an error in this program or in Titan, as opposed to failed tasks.
const EXIT_ERROR: u8 = 2;

fn main() -> ExitCode {
    titan::init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    dispatch(&args).unwrap_or_else(|error| {
        eprintln!("pipeline: {error}");
        ExitCode::from(EXIT_ERROR)
    })
}

fn dispatch(args: &[String]) -> Result<ExitCode, Error> {
    match args {
        [subcommand, file, hosts @ ..] if subcommand == "run" => {
            print_results(BatchFile::new(file).start(&select_cluster(hosts)?)?)
        }
        [subcommand, file, hosts @ ..] if subcommand == "detach" => {
            println!("{}", BatchFile::new(file).detach(&select_cluster(hosts)?)?.id());
            Ok(ExitCode::SUCCESS)
        }
        [subcommand, id] if subcommand == "finish" => {
            let batch = Batch::open(id)?;
            let status = batch.status()?;
            print_results(match status.state {
                _ if status.is_detached => batch.attach()?,
                BatchState::Failed => batch.retry_failed()?,
                _ => batch.resume()?,
            })
        }
        _ => Err(Error::usage("usage: pipeline run|detach FILE [HOST...], or pipeline finish ID")),
    }
}

fn select_cluster(hosts: &[String]) -> Result<Cluster, Error> {
    if hosts.is_empty() { Ok(Cluster::local()) } else { Cluster::from_hosts(hosts) }
}

/// Prints each task as it finishes, and then the state of the batch.
fn print_results(mut run: Run) -> Result<ExitCode, Error> {
    let id = run.batch().id().to_owned();
    eprintln!("batch {id}");
    for task in &mut run {
        let task = task?;
        let stdout_or_error = match task.status {
            TaskStatus::Completed => task.result.text().into_owned(),
            _ => task.result.reason.unwrap_or_default(),
        };
        println!("{} {}: {:?} {stdout_or_error}", task.job, task.index + 1, task.status);
    }
    let status = run.wait()?;
    println!("{:?}: {} of {} tasks completed", status.state, status.completed, status.total);
    Ok(ExitCode::from(status.exit_code.unwrap_or(1)))
}
