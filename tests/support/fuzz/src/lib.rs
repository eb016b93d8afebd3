//! Runs fuzz targets with bolero, adding fixed seeds and limits on time and memory. The targets are in each crate's
//! `fuzz` modules.
//!
//! - [`draw`]: generates numbers, bytes and text.
//! - [`arbitrary`]: generates a value of any type that serde can deserialize.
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

/// Environment variable that overrides [`DEFAULT_INPUT_COUNT`].
const INPUT_COUNT_ENV_VAR: &str = "TITAN_FUZZ_INPUTS";
/// Environment variable with the seed of the first input. Each further input uses the next seed.
const FIRST_SEED_ENV_VAR: &str = "TITAN_FUZZ_SEED";
const DEFAULT_INPUT_COUNT: u64 = 400;
/// An input that runs longer than this is treated as a hang.
const INPUT_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a fuzz target repeatedly. The target is a closure that generates one input and passes it to the code under
/// test.
///
/// If the target panics, bolero prints the input's seed under the heading `Input`.
#[macro_export]
macro_rules! check {
    ($target:expr) => {
        $crate::run($crate::bolero::check!(), &$target)
    };
}

/// The implementation of [`check!`].
#[doc(hidden)]
pub fn run(engine: TestTarget<ByteSliceGenerator, DefaultEngine, BorrowedInput>, target: &dyn Fn()) {
    let target = AssertUnwindSafe(target);
    // Under `cargo bolero`, or if random inputs are requested, let bolero choose the inputs.
    if cfg!(fuzzing) || env::var_os("BOLERO_RANDOM_ITERATIONS").is_some() {
        engine.run(|| (*target)());
        return;
    }
    // bolero gets its seeds from the operating system. To make runs reproducible, enumerate a fixed range of seeds
    // instead.
    let first_seed = read_env_number(FIRST_SEED_ENV_VAR).unwrap_or(0);
    let seeds =
        first_seed..first_seed.saturating_add(read_env_number(INPUT_COUNT_ENV_VAR).unwrap_or(DEFAULT_INPUT_COUNT));
    let options = Options::default().with_max_len(usize::MAX);
    let watchdog = start_watchdog();
    engine.exhaustive().with_generator(seeds).cloned().for_each(|seed: u64| {
        watchdog.send(seed).expect("the watchdog runs until its sender is dropped");
        // Make the functions in `draw` use a generator with this seed while the target runs.
        scope::with(Box::new(Object(Rng::new(SplitMix64::seed_from_u64(seed), &options))), *target);
    });
}

/// Runs `body` and asserts that its peak allocation on this thread is at most `limit_bytes`.
#[track_caller]
pub fn with_memory_limit(limit_bytes: usize, body: impl FnOnce()) {
    let peak_bytes = allocation_counter::measure(body).bytes_max;
    assert!(peak_bytes <= limit_bytes as u64, "allocated {peak_bytes} bytes, but the limit is {limit_bytes}");
}

fn read_env_number(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}: '{text}' is not a number")))
}

/// Starts a thread that receives the seed of each input, and aborts the process if an input exceeds [`INPUT_TIMEOUT`].
fn start_watchdog() -> Sender<u64> {
    let (sender, seeds) = mpsc::channel();
    let test_thread = thread::current();
    thread::spawn(move || {
        let Ok(mut seed) = seeds.recv() else { return };
        loop {
            match seeds.recv_timeout(INPUT_TIMEOUT) {
                Ok(next_seed) => seed = next_seed,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => break,
            }
        }
        // Write to stderr directly: the test harness captures `eprintln!`, and aborting discards captured output.
        let _ =
            writeln!(io::stderr(), "{} hangs with {FIRST_SEED_ENV_VAR}={seed}", test_thread.name().unwrap_or_default());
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
    fn memory_limit_applies_to_peak_usage() {
        with_memory_limit(1_000, || {
            for _ in 0..10 {
                drop(black_box(vec![0_u8; 1_000]));
            }
        });
    }

    #[test]
    #[should_panic = "allocated 1500 bytes"]
    fn exceeding_memory_limit_panics() {
        with_memory_limit(1_499, || drop(black_box([vec![0_u8; 1_000], vec![0_u8; 500]])));
    }

    #[test]
    fn inputs_are_deterministic() {
        let runs = [(); 2].map(|()| RefCell::new(Vec::new()));
        for inputs in &runs {
            check!(|| inputs.borrow_mut().push(draw::bytes(20)));
        }
        assert_eq!(runs[0], runs[1]);
    }
}
