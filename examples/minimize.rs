//! Finds the parameters that minimize the number printed by a command, starting from an initial guess:
//!
//! ```text
//! cargo run --example minimize -- 'echo "({1} - 3)^2 + ({2} + 1)^2" | bc -l' 0 0
//! ```
//!
//! Each round evaluates one step up and one step down for every parameter, in parallel. The search continues from the
//! best point, or halves the step size if no point is an improvement.

use titan::{Cluster, Command};

/// The search stops when the step size falls to this value.
const MIN_STEP_SIZE: f64 = 1e-3;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    titan::init();
    let mut args = std::env::args().skip(1);
    let command = args.next().ok_or("usage: minimize COMMAND NUMBER...")?;
    let mut best_point: Vec<f64> = args.map(|arg| arg.parse()).collect::<Result<_, _>>()?;

    let cluster = Cluster::local(); // or Cluster::read("cluster.toml")?
    let mut tasks = Command::shell(command).start(&cluster)?;
    let mut minimum = f64::INFINITY;
    let mut step_size = 1.0;
    // A vector creates one task, in which the elements replace `{1}`, `{2}` and so on.
    tasks.add(best_point.clone());
    while step_size > MIN_STEP_SIZE {
        let mut has_improved = false;
        // Iteration ends when every task of this round has finished.
        for task in tasks.by_ref() {
            let task = task?;
            let stdout = task.text();
            let objective = stdout.parse().map_err(|_| format!("expected a number, got {stdout:?}"))?;
            if objective < minimum {
                minimum = objective;
                has_improved = true;
                best_point =
                    task.values.iter().map(|value| value.to_string_lossy().parse()).collect::<Result<_, _>>()?;
            }
        }
        if !has_improved {
            step_size /= 2.0;
        }
        for index in 0..best_point.len() {
            for delta in [-step_size, step_size] {
                let mut candidate = best_point.clone();
                candidate[index] += delta;
                tasks.add(candidate);
            }
        }
    }
    println!("{minimum} at {best_point:?}");
    Ok(())
}
