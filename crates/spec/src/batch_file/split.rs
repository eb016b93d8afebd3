//! Reads the `split` key of a job, which divides a file into a fixed number of chunks. Each task reads one chunk from
//! stdin.

use titan_config::ValueError;
use titan_config::toml_file::{SectionReader, SectionSchema};
use titan_config::values::lines::ValueDelimiter;
use titan_config::values::records::RecordFormat;
use titan_config::values::split::{HeaderRule, SplitRules};

use super::axis::Axis;
use crate::batch::AxisValues;

/// Name of the axis that numbers the chunks.
const CHUNK_AXIS: &str = "chunk";
const MAX_CHUNKS: u32 = 1_000_000;

const SPLIT_SCHEMA: SectionSchema = SectionSchema {
    name: "split",
    keys: &["chunks", "csv", "header", "lines", "recstart", "recend"],
    aliases: &[],
    suggestions: &[("count", "chunks"), ("parts", "chunks"), ("block", "chunks")],
};

/// Reads the `split` key and appends the chunk axis to `axes`. Returns the number of chunks and the rules for
/// splitting.
pub(super) fn read(job: &mut SectionReader<'_, '_>, axes: &mut Vec<Axis>) -> Option<(u64, SplitRules)> {
    let value = job.value("split")?;
    if !job.has_key("stdin") {
        job.reject_value("split", "split needs a file to divide", "add stdin = \"FILE\"");
    }
    if axes.iter().any(|axis| axis.name == CHUNK_AXIS) {
        job.reject_value("split", "split defines the axis 'chunk', which the array has too", "rename the array's axis");
    }
    let mut split = SectionReader::open_value(&SPLIT_SCHEMA, value, job.errors())?;
    if !split.has_key("chunks") {
        let span = split.span();
        split.errors().add(span, "split has no number of chunks", "for example split = { chunks = 8 }");
    }
    let count = split.integer("chunks", 1..=MAX_CHUNKS).unwrap_or(1).into();
    axes.push(Axis { name: CHUNK_AXIS.to_owned(), values: AxisValues::Range { first: 1, step: 1, count } });

    let is_csv = split.boolean("csv").unwrap_or(false);
    let mut read_delimiter = |key| {
        split.parse_with(key, |text| ValueDelimiter::unescape(text).ok_or_else(|| ValueError::from("invalid escape")))
    };
    let records = match (read_delimiter("recstart"), read_delimiter("recend")) {
        (None, None) if is_csv => RecordFormat::csv(None),
        (None, None) => RecordFormat::lines(),
        (start, end) => {
            if is_csv {
                split.reject_value("csv", "csv cannot be combined with recstart or recend", "remove one key");
            }
            RecordFormat::Delimited { end: end.unwrap_or_default(), start: start.unwrap_or_default() }
        }
    };
    let header = HeaderRule::Lines(split.integer("header", 0..=u32::MAX).unwrap_or(is_csv.into()).into());
    let record_multiple = split.integer("lines", 1..=u32::MAX).unwrap_or(1).into();
    Some((count, SplitRules { records, header, min_bytes: 0, record_multiple }))
}
