//! The shell scripts that let an allocation outlive its connections.
//!
//! The *placeholder* is the main process of a Slurm job or a pod. A *connector* enters the allocation from outside, through
//! `srun` or `kubectl exec`, and has the placeholder start a shell for it. So the agent is a descendant of the placeholder: it
//! has all of the job's resources, and Slurm does not kill it with the connector's step.
//!
//! The placeholder reads requests from a FIFO, and exits when the FIFO has no writer left. The writers are a timer, the shells,
//! and the agent's watcher. The watcher in turn stops the agent when the FIFO has no reader left.

use std::time::Duration;

use titan_agent::serve::LIFELINE_VARIABLE;

/// Starts the line with which a shell shows that it has reached the allocation.
pub(super) const GREETING: &str = "titan-allocated";
/// Minimum time for which a new allocation waits for its first connection.
const MIN_FIRST_WAIT: Duration = Duration::from_secs(60);
/// A container's root file system may be read-only.
const PARENTS: &str = "/tmp /dev/shm";

/// Returns the placeholder. It exits when no agent is running and nobody has connected for a `lease`. `key` is a word of
/// `sh` that identifies the allocation on its node.
pub(super) fn placeholder(key: &str, lease: Duration) -> String {
    let seconds = |time: Duration| time.as_millis().div_ceil(1_000);
    format!(
        r#"#!/bin/sh
for parent in {PARENTS}; do dir=$parent/titan-job-{key}; mkdir -m 700 "$dir" && break; dir=; done
[ -n "$dir" ] || exit 1
trap 'kill $timer 2>/dev/null; rm -rf "$dir"' 0
trap 'exit 1' 1 2 15
mkfifo "$dir/requests" || exit 1
sleep {first} >"$dir/requests" &
timer=$!
while read -r id; do
kill $timer 2>/dev/null
sleep {later} >"$dir/requests" &
timer=$!
{LIFELINE_VARIABLE}=9 sh 9>"$dir/requests" <"$dir/$id.in" >"$dir/$id.out" 2>"$dir/$id.err" &
done <"$dir/requests"
timer=
"#,
        first = seconds(lease.max(MIN_FIRST_WAIT)),
        later = seconds(lease),
    )
}

/// Returns the connector. It prints the greeting, and then relays its streams to a shell.
pub(super) fn connector(key: &str) -> String {
    format!(
        r#"waited=0
until for parent in {PARENTS}; do dir=$parent/titan-job-{key}; [ ! -L "$dir" ] && [ -O "$dir" ] && [ -p "$dir/requests" ] && break; done; do
waited=$((waited + 1))
[ $waited -lt 200 ] || {{ echo "the allocation's main process is not running" >&2; exit 1; }}
sleep 0.05
done
id=$dir/$$
rm -f "$id.in" "$id.out" "$id.err"
mkfifo "$id.in" "$id.out" "$id.err" || exit 1
exec 9>"$dir/requests"
echo $$ >&9
exec 3>"$id.in" 4<"$id.out" 5<"$id.err" 9>&- 6<&0
rm -f "$id.in" "$id.out" "$id.err"
echo {GREETING} ""
cat <&6 >&3 2>/dev/null &
input=$!
exec 3>&- 6<&-
cat <&5 >&2 &
errors=$!
cat <&4
kill $input 2>/dev/null
wait $input $errors 2>/dev/null
exit 0
"#
    )
}

#[cfg(target_os = "linux")] // The scripts run only on Linux hosts.
#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn start(script: &str) -> Child {
        Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    }

    /// Runs a line in the allocation, and returns the first line of its output.
    fn run(key: &str, line: &str) -> String {
        let mut connector = start(&connector(key));
        let mut lines = BufReader::new(connector.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap().trim(), GREETING);
        writeln!(connector.stdin.take().unwrap(), "{line}").unwrap();
        let output = lines.next().unwrap();
        assert!(connector.wait().unwrap().success());
        output
    }

    #[test]
    fn the_placeholder_outlives_connections_and_exits_with_the_last_process_that_holds_it() {
        let key = format!("test-{}", std::process::id());
        let mut main = start(&format!("export MARK=inside\n{}", placeholder(&key, Duration::ZERO)));
        let holder = run(&key, "sleep 1000 >/dev/null 2>&1 & echo $!");
        assert_eq!(run(&key, "echo $MARK"), "inside");
        assert_eq!(main.try_wait().unwrap(), None);
        assert!(Command::new("sh").args(["-c", &format!("kill {holder}")]).status().unwrap().success());
        assert!(main.wait().unwrap().success());
        assert!(!std::path::Path::new(&format!("/tmp/titan-job-{key}")).exists());
    }
}
