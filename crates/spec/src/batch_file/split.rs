//! The `split` key of a job: divides a file into a fixed number of chunks, one for the stdin of each task.

use titan_config::ValueError;
use titan_config::toml_file::{Rules, Section};
use titan_config::values::lines::End;
use titan_config::values::records::Records;
use titan_config::values::split::{HeaderRule, Splitting};

use super::axis::Axis;
use crate::batch::Set;

/// Name of the axis that numbers the chunks.
const AXIS: &str = "chunk";
const MAX_CHUNKS: u32 = 1_000_000;

const SPLIT: Rules = Rules {
    name: "split",
    keys: &["chunks", "csv", "header", "lines", "recstart", "recend"],
    aliases: &[],
    instead_of: &[("count", "chunks"), ("parts", "chunks"), ("block", "chunks")],
};

/// Reads `split`, and adds its axis after all others. Returns the number of chunks and the rules.
pub(super) fn read(job: &mut Section<'_, '_>, axes: &mut Vec<Axis>) -> Option<(u64, Splitting)> {
    let value = job.value("split")?;
    if !job.has("stdin") {
        job.refuse("split", "split needs a file to divide", "add stdin = \"FILE\"");
    }
    if axes.iter().any(|axis| axis.name == AXIS) {
        job.refuse("split", "split defines the axis 'chunk', which the array has too", "rename the array's axis");
    }
    let mut split = Section::open_value(&SPLIT, value, job.problems())?;
    if !split.has("chunks") {
        let span = split.span();
        split.problems().add(span, "split has no number of chunks", "for example split = { chunks = 8 }");
    }
    let count = split.integer("chunks", 1..=MAX_CHUNKS).unwrap_or(1).into();
    axes.push(Axis { name: AXIS.to_owned(), set: Set::Range { first: 1, step: 1, count } });

    let is_csv = split.boolean("csv").unwrap_or(false);
    let mut text =
        |key| split.parsed(key, |text| End::unescaped(text).ok_or_else(|| ValueError::from("invalid escape")));
    let records = match (text("recstart"), text("recend")) {
        (None, None) if is_csv => Records::csv(None),
        (None, None) => Records::lines(),
        (start, end) => {
            if is_csv {
                split.refuse("csv", "csv cannot be combined with recstart or recend", "remove one key");
            }
            Records::Delimited { end: end.unwrap_or_default(), start: start.unwrap_or_default() }
        }
    };
    let header = HeaderRule::Lines(split.integer("header", 0..=u32::MAX).unwrap_or(is_csv.into()).into());
    let multiple = split.integer("lines", 1..=u32::MAX).unwrap_or(1).into();
    Some((count, Splitting { records, header, min_bytes: 0, multiple }))
}
