//! Counts primes.

use std::io::{self, BufWriter, Write};

use crate::option_parser::{option_error, parse_number, parse_option};
use crate::{
    CancelFlag, Compute, ComputeError, Kernel, KernelPlan, OptionError, OptionSpec, OutputFactory, OutputKind,
    OutputSpec, PlanRequest, ResultReader, ResultSink, SinkReport,
};

const RANGE: u64 = 100_000;
const MAX_RANGES: u32 = 10_000;
const MAX_START: u64 = 1_000_000_000_000;
const OUTPUT: &str = "output";

/// The kernel.
#[derive(Debug, Clone, Copy)]
pub struct Primes;

#[derive(Debug, Clone, Copy)]
struct Ranges {
    start: u64,
    ranges: u32,
}

impl Ranges {
    fn check(self) -> Result<Self, OptionError> {
        if self.start > MAX_START {
            return Err(option_error("start", format!("exceeds {MAX_START}"), "use a smaller number"));
        }
        if !(1..=MAX_RANGES).contains(&self.ranges) {
            return Err(option_error("ranges", "out of range".into(), "use 1 to 10000"));
        }
        Ok(self)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (start, ranges) = bytes.split_first_chunk::<8>()?;
        Some(Self { start: u64::from_le_bytes(*start), ranges: u32::from_le_bytes(ranges.try_into().ok()?) })
    }

    fn first(&self, task: u32) -> u64 {
        self.start + u64::from(task) * RANGE
    }
}

impl Kernel for Primes {
    fn name(&self) -> &'static str {
        "primes"
    }

    fn about(&self) -> &'static str {
        "Count primes per range"
    }

    fn examples(&self) -> &'static str {
        "titan run primes --ranges 50\n    count primes below 5000000"
    }

    fn options(&self) -> &'static [OptionSpec] {
        &[
            OptionSpec {
                name: "start",
                value_name: "N",
                default: Some("0"),
                help: "First number, at most 1000000000000",
                choices: &[],
            },
            OptionSpec {
                name: "ranges",
                value_name: "N",
                default: Some("100"),
                help: "Number of ranges, 1 to 10000",
                choices: &[],
            },
        ]
    }

    fn outputs(&self) -> &'static [OutputSpec] {
        &[OutputSpec {
            name: OUTPUT,
            short: Some('o'),
            value_name: "FILE.csv",
            default: Some("primes.csv"),
            kind: OutputKind::File,
            help: "Output table",
        }]
    }

    fn plan(&self, request: &PlanRequest) -> Result<Box<dyn KernelPlan>, OptionError> {
        let hint = "expected an integer";
        let start = parse_option(request, "start", parse_number, hint)?.unwrap_or(0);
        let ranges = parse_option(request, "ranges", parse_number, hint)?.unwrap_or(100);
        Ok(Box::new(Ranges { start, ranges }.check()?))
    }

    fn load(&self, params: &[u8]) -> Result<Box<dyn Compute>, ComputeError> {
        let bad = |reason| ComputeError::BadParams { reason };
        let ranges = Ranges::decode(params).ok_or_else(|| bad("expected 12 bytes".to_owned()))?;
        Ok(Box::new(ranges.check().map_err(|error| bad(error.to_string()))?))
    }
}

impl KernelPlan for Ranges {
    fn params(&self) -> Vec<u8> {
        [&self.start.to_le_bytes()[..], &self.ranges.to_le_bytes()[..]].concat()
    }

    fn task_count(&self) -> u32 {
        self.ranges
    }

    fn describe_task(&self, task: u32) -> String {
        format!("{task}\t{} to {}", self.first(task), self.first(task) + RANGE - 1)
    }

    fn result_bytes(&self, _task: u32) -> u64 {
        8
    }

    fn task_memory_bytes(&self) -> u64 {
        64 << 10
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        "use fewer slots"
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use fewer --ranges"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        vec![(OUTPUT, 32 * (1 + u64::from(self.ranges)))]
    }

    fn create_sink(&self, mut outputs: Box<dyn OutputFactory>) -> io::Result<Box<dyn ResultSink>> {
        let file = BufWriter::new(outputs.create(OUTPUT, None)?);
        Ok(Box::new(Table { file, ranges: *self, counts: vec![None; self.ranges as usize] }))
    }
}

impl Compute for Ranges {
    fn compute(&self, task: u32, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        if task >= self.ranges {
            return Err(ComputeError::NoSuchTask { task, task_count: self.ranges });
        }
        let mut primes = 0_u64;
        for candidate in self.first(task)..self.first(task) + RANGE {
            if cancel.is_set() {
                return Err(ComputeError::Cancelled);
            }
            primes += u64::from(is_prime(candidate));
        }
        Ok(primes.to_le_bytes().to_vec())
    }
}

fn is_prime(candidate: u64) -> bool {
    let mut divisors = (2_u64..).take_while(|divisor| divisor * divisor <= candidate);
    candidate >= 2 && divisors.all(|divisor| !candidate.is_multiple_of(divisor))
}

struct Table {
    file: BufWriter<Box<dyn Write + Send>>,
    ranges: Ranges,
    counts: Vec<Option<u64>>,
}

impl ResultSink for Table {
    fn on_completed(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        let mut count = [0; 8];
        results.read_at(task, 0, &mut count)?;
        self.counts[task as usize] = Some(u64::from_le_bytes(count));
        Ok(())
    }

    fn on_missing(&mut self, _task: u32, _results: &dyn ResultReader) -> io::Result<()> {
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SinkReport> {
        let Self { mut file, ranges, counts } = *self;
        writeln!(file, "first,primes")?;
        for (task, count) in (0..).zip(&counts) {
            let count = count.map(|count| count.to_string()).unwrap_or_default();
            writeln!(file, "{},{count}", ranges.first(task))?;
        }
        file.flush()?;
        Ok(SinkReport { totals: vec![("primes", counts.iter().flatten().sum())] })
    }
}
