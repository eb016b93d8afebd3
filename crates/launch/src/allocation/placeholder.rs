//! The shell scripts that let an allocation outlive its connections.
//!
//! The *placeholder* is the main process of a Slurm job or a pod. A *connector* enters the allocation through `srun` or
//! `kubectl exec`, and asks the placeholder to start a shell. The agent is therefore a descendant of the placeholder:
//! it can use all of the job's resources, and Slurm does not kill it when the connector's step exits.
//!
//! The placeholder reads requests from a FIFO, and exits when the last writer closes it. The writers are a `sleep`
//! process that acts as an idle timer, the shells, and the agent's *watcher* (its supervising parent process). If the
//! placeholder exits first, the FIFO's read end closes, and the watcher stops the agent.

use std::time::Duration;

use titan_agent::serve::LIFELINE_VARIABLE;

use crate::script::{assign, strip_comments};

/// The first word of the line that a script prints once it is running inside the allocation.
pub(super) const GREETING_MARKER: &str = "titan-allocated";
/// Minimum time for which a new allocation waits for its first connection.
const MIN_FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Candidate parent directories for the FIFOs. `/dev/shm` is the fallback for containers with a read-only root file
/// system.
const FIFO_PARENT_DIRS: &str = "/tmp /dev/shm";

/// Returns the placeholder script, which exits when no agent is running and there has been no new connection for
/// `lease`.
///
/// `key` identifies the allocation on its node, and is subject to shell expansion.
pub(super) fn placeholder_script(key: &str, lease: Duration) -> String {
    let ceil_secs = |duration: Duration| duration.as_millis().div_ceil(1_000).to_string();
    [
        // `sbatch` requires an interpreter line.
        "#!/bin/sh\n".to_owned(),
        assign_fifo_location(key),
        assign("_titan_first_timeout_secs", &ceil_secs(lease.max(MIN_FIRST_CONNECTION_TIMEOUT))),
        assign("_titan_idle_timeout_secs", &ceil_secs(lease)),
        assign("_titan_lifeline_variable", LIFELINE_VARIABLE),
        strip_comments(include_str!("placeholder.sh")),
    ]
    .concat()
}

/// Returns the connector script, which prints [`GREETING_MARKER`] and then relays its stdio to a shell in the
/// allocation that `key` identifies.
pub(super) fn connector_script(key: &str) -> String {
    [
        assign_fifo_location(key),
        assign("_titan_greeting", GREETING_MARKER),
        strip_comments(include_str!("connector.sh")),
    ]
    .concat()
}

/// Assigns the parameters by which both scripts find the directory for the FIFOs. `key` is in double quotes, because it
/// may refer to a variable that only the allocation has, such as the job ID.
fn assign_fifo_location(key: &str) -> String {
    format!("{}_titan_dir_name=\"titan-job-{key}\"\n", assign("_titan_parent_dirs", FIFO_PARENT_DIRS))
}

#[cfg(target_os = "linux")] // The scripts run only on Linux hosts.
#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn spawn_script(script: &str) -> Child {
        Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    }

    /// Runs a command in the allocation and returns the first line of its output.
    fn run_in_allocation(key: &str, command: &str) -> String {
        let mut connector = spawn_script(&connector_script(key));
        let mut lines = BufReader::new(connector.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap().trim(), GREETING_MARKER);
        writeln!(connector.stdin.take().unwrap(), "{command}").unwrap();
        let output = lines.next().unwrap();
        assert!(connector.wait().unwrap().success());
        output
    }

    #[test]
    fn placeholder_outlives_connections_until_last_process_exits() {
        let key = format!("test-{}", std::process::id());
        let mut placeholder =
            spawn_script(&format!("export MARK=inside\n{}", placeholder_script(&key, Duration::ZERO)));
        // The background process inherits the FIFO's write end, and thereby keeps the placeholder alive.
        let background_pid = run_in_allocation(&key, "sleep 1000 >/dev/null 2>&1 & echo $!");
        assert_eq!(run_in_allocation(&key, "echo $MARK"), "inside");
        assert_eq!(placeholder.try_wait().unwrap(), None);
        assert!(Command::new("sh").args(["-c", &format!("kill {background_pid}")]).status().unwrap().success());
        assert!(placeholder.wait().unwrap().success());
        assert!(!std::path::Path::new(&format!("/tmp/titan-job-{key}")).exists());
    }

    #[test]
    fn placeholder_expands_key_and_preserves_exported_variables() {
        let key = format!("env-test-{}", std::process::id());
        let exports = format!("export JOB={key} dir=a parent=b id=c timer=d\n");
        let mut placeholder = spawn_script(&(exports + &placeholder_script("$JOB", Duration::ZERO)));
        let command = format!("echo $dir $parent $id $timer ${LIFELINE_VARIABLE}");
        assert_eq!(run_in_allocation(&key, &command), "a b c d 9");
        assert!(placeholder.wait().unwrap().success());
    }
}
