//! Measures a whole picture made by one command, against its iterations at the limit of all cores, and the encoding of PNG.
//!
//! In view C, a few slow tiles leave one core idle.

use std::io;
use std::time::Duration;

use kernels::mandelbrot::escape::Simd;
use kernels::measure::{self, Picture};

use crate::Bench;
use crate::figure::{Subject, Target};

/// Time for which the limit of all cores is measured before each run.
const LIMIT_SPAN: Duration = Duration::from_secs(1);

/// Width and height of the pictures that are encoded, in pixels.
const SIDE: u32 = 4096;

const TITAN: &[&str] = &["--view", "titan"];
const DEEP: &[&str] = &[
    "--center",
    "-0.743643887037151,0.131825904205330",
    "--width",
    "5.1299e-8",
    "--size",
    "2048x2048",
    "--iterations",
    "20000",
];

pub(crate) fn measure(bench: &mut Bench) -> io::Result<()> {
    command(bench, "render --view titan, 4096 × 4096", TITAN, Target::AtMost(2.0, 1.5))?;
    command(bench, "render view C, 2048 × 2048", DEEP, Target::AtMost(1.35, 1.2))?;
    encoding(bench, "titan")?;
    encoding(bench, "full")
}

fn command(bench: &mut Bench, name: &str, words: &[&str], target: Target) -> io::Result<()> {
    let mut all = vec!["run", "mandelbrot", "-o", "picture.png"];
    all.extend(words);
    bench.add(Subject::new(name, "s", "ideal time at peak CPU throughput", target), |runner| {
        let limit = measure::limit(Simd::chosen(), Bench::cores(), LIMIT_SPAN);
        let (ran, summary) = runner.summary(&all)?;
        let iterations = summary["totals"]["iterations"].as_u64().unwrap_or(0);
        Ok((ran.seconds, iterations as f64 / limit))
    })
}

fn encoding(bench: &mut Bench, view: &str) -> io::Result<()> {
    let picture = Picture::of(view, SIDE).ok_or_else(|| io::Error::other(format!("unknown view '{view}'")))?;
    let bound = "image crate";
    let mut bytes = (0.0, 0.0);
    bench.add(Subject::new(format!("PNG encoding, view {view}, one core"), "MB/s", bound, Target::Told), |_| {
        let ours = picture.encode()?;
        let theirs = picture.encode_by_image()?;
        bytes = (ours.bytes as f64 / 1e6, theirs.bytes as f64 / 1e6);
        Ok((ours.rate / 1e6, theirs.rate / 1e6))
    })?;
    bench.add(Subject::new(format!("PNG size, view {view}"), "MB", bound, Target::AtMost(1.15, 1.0)), |_| Ok(bytes))
}
