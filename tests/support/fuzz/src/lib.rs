//! Runs fuzz targets with bolero, and adds what it lacks: fixed seeds, and limits on time and memory. The targets are in each crate's
//! `fuzz` modules.
//!
//! - [`draw`]: numbers, bytes and text.
//! - [`arbitrary`]: a value of any type that serde can deserialize.
//! - [`mutate`]: corrupts valid input.

#![expect(unexpected_cfgs, reason = "cargo-bolero sets `fuzzing`")]

pub mod arbitrary;
pub mod draw;
pub mod mutate;

use std::io::Write;
use std::panic::AssertUnwindSafe;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;
use std::{env, io, process, thread};

#[doc(hidden)]
pub use bolero;
use bolero::generator::bolero_generator::any::scope;
use bolero::generator::bolero_generator::driver::object::Object;
use bolero::generator::bolero_generator::driver::{Options, Rng};
use bolero::{BorrowedInput, ByteSliceGenerator, DefaultEngine, TestTarget};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::SeedableRng;

const INPUTS_VARIABLE: &str = "TITAN_FUZZ_INPUTS";
const SEED_VARIABLE: &str = "TITAN_FUZZ_SEED";
const DEFAULT_INPUTS: u64 = 4_000;
/// An input that takes longer counts as a hang.
const INPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a fuzz target many times. The target is a closure that draws one input and passes it to the code under test.
///
/// The report of a failure shows the seed under `Input`.
#[macro_export]
macro_rules! check {
    ($target:expr) => {
        $crate::run($crate::bolero::check!(), &$target)
    };
}

#[doc(hidden)]
pub fn run(engine: TestTarget<ByteSliceGenerator, DefaultEngine, BorrowedInput>, target: &dyn Fn()) {
    let target = AssertUnwindSafe(target);
    if cfg!(fuzzing) || env::var_os("BOLERO_RANDOM_ITERATIONS").is_some() {
        engine.run(|| (*target)());
        return;
    }
    // bolero takes its seeds from the operating system, so a repeatable run has it enumerate a range of seeds instead.
    let first = variable(SEED_VARIABLE).unwrap_or(0);
    let seeds = first..first.saturating_add(variable(INPUTS_VARIABLE).unwrap_or(DEFAULT_INPUTS));
    let options = Options::default().with_max_len(usize::MAX);
    let watchdog = start_watchdog();
    engine.exhaustive().with_generator(seeds).cloned().for_each(|seed: u64| {
        watchdog.send(seed).expect("the watchdog runs until its sender is dropped");
        scope::with(Box::new(Object(Rng::new(SplitMix64::seed_from_u64(seed), &options))), *target);
    });
}

/// Runs `code`, and asserts that this thread never has more than `limit_bytes` of new memory allocated meanwhile.
#[track_caller]
pub fn with_memory_limit(limit_bytes: usize, code: impl FnOnce()) {
    let peak_bytes = allocation_counter::measure(code).bytes_max;
    assert!(peak_bytes <= limit_bytes as u64, "allocated {peak_bytes} bytes, but the limit is {limit_bytes}");
}

fn variable(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}: '{text}' is not a number")))
}

/// Starts a thread that receives the seed of each input, and aborts the process if the next one is overdue.
fn start_watchdog() -> Sender<u64> {
    let (sender, seeds) = mpsc::channel();
    let test = thread::current();
    thread::spawn(move || {
        let Ok(mut seed) = seeds.recv() else { return };
        loop {
            match seeds.recv_timeout(INPUT_TIMEOUT) {
                Ok(next) => seed = next,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => break,
            }
        }
        // The test harness would capture `eprintln!`, and the abort would discard it.
        let _ = writeln!(io::stderr(), "{} hangs with {SEED_VARIABLE}={seed}", test.name().unwrap_or_default());
        process::abort();
    });
    sender
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::hint::black_box;

    use super::*;

    #[test]
    fn the_memory_limit_applies_to_the_peak() {
        with_memory_limit(1_000, || (0..10).for_each(|_| drop(black_box(vec![0_u8; 1_000]))));
    }

    #[test]
    #[should_panic = "allocated 1500 bytes"]
    fn exceeding_the_memory_limit_fails() {
        with_memory_limit(1_499, || drop(black_box([vec![0_u8; 1_000], vec![0_u8; 500]])));
    }

    #[test]
    fn each_run_has_the_same_inputs() {
        let runs = [(); 2].map(|()| RefCell::new(Vec::new()));
        for inputs in &runs {
            check!(|| inputs.borrow_mut().push(draw::bytes(20)));
        }
        assert_eq!(runs[0], runs[1]);
    }
}
