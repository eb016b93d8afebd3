//! Reads the `split` key of a job, which divides a file into a fixed number of chunks. Each task reads one chunk from
//! stdin.

use titan_config::ValueError;
use titan_config::toml_file::{ErrorCollector, SectionReader, SectionSchema};
use titan_config::values::lines::ValueDelimiter;
use titan_config::values::records::RecordFormat;
use titan_config::values::split::{HeaderRule, SplitRules};
use toml::de::DeValue;

use crate::batch::AxisValues;
use crate::batch::deferred::{ArrayDefinition, Axis, AxisSource};

/// Name of the array axis that numbers the chunks, which makes `{chunk}` available as a placeholder.
pub(super) const CHUNK_AXIS: &str = "chunk";
const MAX_CHUNKS: u32 = 1_000_000;

const SPLIT_SCHEMA: SectionSchema = SectionSchema {
    name: "split",
    keys: &["chunks", "csv", "header", "lines", "recstart", "recend"],
    suggestions: &[("count", "chunks"), ("parts", "chunks"), ("block", "chunks")],
};

/// Reads the `split` key and appends the chunk axis to `array`. Returns the number of chunks and the rules for
/// splitting.
pub(super) fn read(
    job: &DeValue<'_>,
    array: &mut ArrayDefinition,
    errors: &mut ErrorCollector,
) -> Option<(u64, SplitRules)> {
    let value = job.get("split")?;
    if job.get("stdin").is_none() {
        errors.add(value.span(), "split needs a file to divide", "add stdin = \"FILE\"");
    }
    if array.axis_of(CHUNK_AXIS).is_some() {
        errors.add(value.span(), "split defines the axis 'chunk', which the array has too", "rename the array's axis");
    }
    let mut split_section = SectionReader::open_value(&SPLIT_SCHEMA, value, errors)?;
    if !split_section.has_key("chunks") {
        let span = split_section.span();
        split_section.errors().add(span, "split has no number of chunks", "for example split = { chunks = 8 }");
    }
    let chunk_count = split_section.integer("chunks", 1..=MAX_CHUNKS).unwrap_or(1).into();
    array
        .axes
        .push(Axis::new(CHUNK_AXIS, AxisSource::Known(AxisValues::Range { first: 1, step: 1, count: chunk_count })));

    let is_csv = split_section.boolean("csv").unwrap_or(false);
    let mut read_delimiter = |key| {
        split_section
            .parse_with(key, |text| ValueDelimiter::unescape(text).ok_or_else(|| ValueError::from("invalid escape")))
    };
    let record_format = match (read_delimiter("recstart"), read_delimiter("recend")) {
        (None, None) if is_csv => RecordFormat::csv(None),
        (None, None) => RecordFormat::lines(),
        (start_marker, end_marker) => {
            if is_csv {
                split_section.reject_value("csv", "csv cannot be combined with recstart or recend", "remove one key");
            }
            RecordFormat::Delimited {
                end_marker: end_marker.unwrap_or_default(),
                start_marker: start_marker.unwrap_or_default(),
            }
        }
    };
    let header = split_section
        .integer("header", 0..=u32::MAX)
        .map_or(HeaderRule::default_for(is_csv), |count| HeaderRule::from_line_count(count.into()));
    // With `lines = N`, every chunk except the last holds a multiple of N records.
    let record_multiple = split_section.integer("lines", 1..=u32::MAX).unwrap_or(1).into();
    Some((chunk_count, SplitRules { record_format, header, min_chunk_bytes: 0, record_multiple }))
}
