//! Finds the smallest integer for which a command succeeds, assuming that it also succeeds for all larger integers:
//!
//! ```text
//! cargo run --example threshold -- 'test {} -ge 3141' 0 1000000
//! ```
//!
//! Each round tests several numbers in parallel and narrows the search to the interval that contains the answer. A
//! batch file cannot express this search, because its values are fixed before any task runs.

use titan::{Cluster, Command};

const CANDIDATES_PER_ROUND: u64 = 8;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    titan::init();
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [command, low, high, hosts @ ..] = &args[..] else {
        return Err("usage: threshold COMMAND LOW HIGH [HOST...]".into());
    };
    let mut low: u64 = low.parse()?;
    let mut high: u64 = high.parse()?;

    let cluster = if hosts.is_empty() { Cluster::local() } else { Cluster::from_hosts(hosts)? };
    let mut tasks = Command::shell(command).start(&cluster)?;
    // The answer is always in `low..=high`.
    while low < high {
        let interval_len = high - low;
        let step = interval_len.div_ceil(CANDIDATES_PER_ROUND);
        for number in (low..high).step_by(usize::try_from(step)?) {
            tasks.add(number);
        }
        // Iteration ends when every task of this round has finished.
        for task in tasks.by_ref() {
            let task = task?;
            let number: u64 = task.value().parse()?;
            let has_succeeded = task.is_completed;
            if has_succeeded {
                high = high.min(number);
            } else {
                low = low.max(number + 1);
            }
        }
    }
    println!("{high}");
    Ok(())
}
