use std::io::Read;

use proptest::prelude::*;

use super::*;
use crate::values::records::MAX_RECORD_BYTES;

/// A stream that returns at most `max_read_bytes` bytes per read.
struct ShortReader<R> {
    input: R,
    max_read_bytes: usize,
}

impl<R: Read> Read for ShortReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.max_read_bytes);
        self.input.read(&mut buffer[..length])
    }
}

impl<R: Read> SkipRead for ShortReader<R> {
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        io::copy(&mut self.by_ref().take(bytes), &mut io::sink())
    }
}

fn rules(record_format: RecordFormat, min_chunk_bytes: u64, record_multiple: u64) -> SplitRules {
    SplitRules { record_format, header: HeaderRule::Lines(0), min_chunk_bytes, record_multiple }
}

fn by_min_chunk_bytes(record_format: RecordFormat, min_chunk_bytes: u64) -> SplitRules {
    rules(record_format, min_chunk_bytes, 1)
}

fn by_record_count(record_format: RecordFormat, record_count: u64) -> SplitRules {
    rules(record_format, 0, record_count)
}

fn one_record_per_chunk(record_format: RecordFormat) -> SplitRules {
    by_record_count(record_format, 1)
}

fn delimited(end_marker: &str, start_marker: &str) -> RecordFormat {
    RecordFormat::Delimited { end_marker: end_marker.into(), start_marker: start_marker.into() }
}

fn chunk_text(text: &str, InputChunk { header_bytes, body }: &InputChunk) -> String {
    format!("{}{}", &text[..*header_bytes as usize], &text[body.start as usize..body.end as usize])
}

/// Returns the text of each chunk, including its header. Also asserts that the chunks do not depend on the read size or
/// on where splitting resumes.
fn split(text: &str, rules: &SplitRules) -> Vec<String> {
    let read_chunks = |max_read_bytes, resume_after| -> Vec<InputChunk> {
        rules.chunks(ShortReader { input: text.as_bytes(), max_read_bytes }, resume_after).map(Result::unwrap).collect()
    };
    let expected = read_chunks(usize::MAX, None);
    for max_read_bytes in 1..4 {
        assert_eq!(read_chunks(max_read_bytes, None), expected, "reads of {max_read_bytes}");
    }
    for (index, chunk) in expected.iter().enumerate() {
        assert_eq!(
            read_chunks(2, InputChunk::from_values(&chunk.to_values())),
            expected[index + 1..],
            "after {chunk:?}"
        );
    }
    expected.iter().map(|chunk| chunk_text(text, chunk)).collect()
}

fn first_error(input: impl Read, rules: &SplitRules) -> String {
    rules.chunks(ShortReader { input, max_read_bytes: usize::MAX }, None).find_map(Result::err).unwrap().to_string()
}

#[test]
fn chunk_ends_at_first_newline_after_min_bytes() {
    assert_eq!(split("a\nbb\nccc\nd\ne", &by_min_chunk_bytes(RecordFormat::lines(), 4)), ["a\nbb\n", "ccc\n", "d\ne"]);
    assert_eq!(split("", &by_min_chunk_bytes(RecordFormat::lines(), 4)), [""; 0]);
}

#[test]
fn chunks_end_only_after_multiples_of_record_count() {
    assert_eq!(split("1\n2\n3\n4\n5\n", &by_record_count(RecordFormat::lines(), 2)), ["1\n2\n", "3\n4\n", "5\n"]);
    assert_eq!(
        split("1\n2\n3\n4\n5\n", &SplitRules { record_multiple: 2, ..by_min_chunk_bytes(RecordFormat::lines(), 5) }),
        ["1\n2\n3\n4\n", "5\n"]
    );
}

#[test]
fn boundary_lies_between_end_and_start_markers() {
    let text = "/foo, bar/, /baz, qux/,";
    assert_eq!(split(text, &one_record_per_chunk(delimited(", ", ""))), ["/foo, ", "bar/, ", "/baz, ", "qux/,"]);
    assert_eq!(split(text, &one_record_per_chunk(delimited("", "/"))), ["/foo, bar", "/, ", "/baz, qux", "/,"]);
    assert_eq!(split(text, &one_record_per_chunk(delimited(", ", "/"))), ["/foo, bar/, ", "/baz, qux/,"]);
    assert_eq!(split("abcdefg", &by_min_chunk_bytes(delimited("", ""), 3)), ["abc", "def", "g"]);
    assert_eq!(split("abcde", &by_record_count(delimited("", ""), 2)), ["ab", "cd", "e"]);
}

#[test]
fn header_is_repeated_in_each_chunk() {
    let with_header = |header_option| SplitRules {
        header: HeaderRule::parse(header_option).unwrap(),
        ..one_record_per_chunk(RecordFormat::lines())
    };
    assert_eq!(split("h\n1\n2\n", &with_header(":")), ["h\n1\n", "h\n2\n"]);
    assert_eq!(split("h\ni\n1\n", &with_header("2")), ["h\ni\n1\n"]);
    assert_eq!(split("%a\n%b\n1\n2\n", &with_header("(%.*\n)*")), ["%a\n%b\n1\n", "%a\n%b\n2\n"]);
    assert_eq!(split("h\n", &with_header(":")), ["h\n"]);
    assert_eq!(
        split("h\r1\r2\r", &SplitRules { record_format: delimited("\r", ""), ..with_header(":") }),
        ["h\r1\r", "h\r2\r"]
    );
    assert_eq!(first_error(&b"1\n"[..], &with_header("#")), "the input does not start with '#'");
    assert!(HeaderRule::parse("(").is_err());
}

#[test]
fn separator_directive_is_not_taken_for_column_names() {
    let with_header = |line_count| SplitRules {
        header: HeaderRule::from_line_count(line_count),
        ..one_record_per_chunk(RecordFormat::csv(None))
    };
    for (header, line_count) in
        [("sep=;\na;b\n", 1), ("\u{feff}sep=;\r\na;b\r\n", 1), ("sep=;\na;b\n", 2), ("sep=a;b\n", 1)]
    {
        let expected = [format!("{header}1;\"x\ny\"\n"), format!("{header}2;z\n")];
        assert_eq!(split(&format!("{header}1;\"x\ny\"\n2;z\n"), &with_header(line_count)), expected);
    }
    assert_eq!(split("sep=", &with_header(1)), ["sep="]);

    // A batch that a released version stored must keep its chunk boundaries when it is resumed.
    let stored_rules = SplitRules { header: HeaderRule::Lines(1), ..with_header(1) };
    assert_eq!(split("sep=;\na;b\n1;2\n", &stored_rules), ["sep=;\na;b\n", "sep=;\n1;2\n"]);
}

#[test]
fn csv_row_ends_only_outside_quoted_fields() {
    let rows = ["\u{feff}\"a\nb\",c\r\n", "12\" pipe,x\n", "1, \"say \"\"\n\"\"\"\r", "\"\",\"\n\"\n", "\n", "last"];
    assert_eq!(split(&rows.concat(), &one_record_per_chunk(RecordFormat::csv(None))), rows);
    assert_eq!(split("a;\"b\nc\n", &one_record_per_chunk(RecordFormat::csv(Some(b',')))), ["a;\"b\n", "c\n"]);
}

#[test]
fn csv_separator_is_detected_from_first_row() {
    for rows in [["a,b\n", "1,x;\"y\n", "2,\"\n\"\n"], ["\"a,,\";b\n", "1,5;x,\"y\n", "2;\"\n\"\n"]] {
        assert_eq!(split(&rows.concat(), &one_record_per_chunk(RecordFormat::csv(None))), rows);
    }
}

#[test]
fn unsplittable_input_is_rejected_with_offset() {
    let csv_rules = one_record_per_chunk(RecordFormat::csv(None));
    assert_eq!(first_error(&b"a\n\"b\nc\n"[..], &csv_rules), "the CSV row at byte 2 has an unclosed quote");
    assert!(first_error(&b"\xff\xfea\0\n\0"[..], &csv_rules).starts_with("UTF-16 text cannot be split"));
    for (prefix, rules) in [(&b"a\n"[..], one_record_per_chunk(RecordFormat::lines())), (b"a\n\"", csv_rules)] {
        let oversized_input = prefix.chain(io::repeat(b'x').take(2 * MAX_RECORD_BYTES));
        assert!(first_error(oversized_input, &rules).starts_with("the record near byte 2 exceeds the limit of 256"));
    }
}

proptest! {
    #[test]
    fn csv_chunks_consist_of_complete_rows(
        table in prop::collection::vec(prop::collection::vec("[a,\"\n\r ]{0,4}", 1..4), 1..12),
        min_chunk_bytes in 0..40_u64,
        chunk_count in 1..6_u64,
    ) {
        let quote = |cell: &String| format!("\"{}\"", cell.replace('"', "\"\""));
        let rows: Vec<String> =
            table.iter().map(|row| row.iter().map(quote).collect::<Vec<_>>().join(",") + "\n").collect();
        let text = rows.concat();
        let header_bytes = rows[0].len();
        let rules = SplitRules { header: HeaderRule::Lines(1), ..by_min_chunk_bytes(RecordFormat::csv(None), min_chunk_bytes) };
        let divided_chunks = rules.divide(ShortReader { input: text.as_bytes(), max_read_bytes: 3 }, text.len() as u64, chunk_count).unwrap();
        prop_assert_eq!(divided_chunks.len() as u64, chunk_count);
        for chunks in [split(&text, &rules), divided_chunks.iter().map(|chunk| chunk_text(&text, chunk)).collect()] {
            let mut reassembled = rows[0].clone();
            for chunk in chunks {
                prop_assert_eq!(&chunk[..header_bytes], &rows[0]);
                reassembled += &chunk[header_bytes..];
                prop_assert!((1..=rows.len()).any(|row_count| rows[..row_count].concat() == reassembled));
            }
            prop_assert_eq!(&reassembled, &text);
        }
    }

    #[test]
    fn no_byte_is_lost_or_repeated(
        text in "[ab\n]{0,40}", end_marker in "[ab\n]{0,2}", start_marker in "[ab]{0,2}", min_chunk_bytes in 0..9_u64, record_multiple in 1..4_u64,
    ) {
        let chunks = split(&text, &rules(delimited(&end_marker, &start_marker), min_chunk_bytes, record_multiple));
        prop_assert_eq!(chunks.concat(), text);
        for pair in chunks.windows(2) {
            prop_assert!(pair[0].ends_with(&end_marker) && pair[0].len() as u64 >= min_chunk_bytes.max(1));
        }
    }
}

#[test]
fn error_for_a_title_counts_the_rows_to_repeat_even_if_input_is_slow() {
    let rules =
        SplitRules { header: HeaderRule::CheckedColumnNames, ..by_min_chunk_bytes(RecordFormat::csv(None), 999) };
    let check = |text: &str| rules.check_header(ShortReader { input: text.as_bytes(), max_read_bytes: 1 });
    for (text, row_count) in [
        ("\"Report\nfor 2024\"\n\nname,n\na,1\n", 3),
        ("[Header]\nVersion,2\n\n[BCLConvert_Data]\nSample_ID,index\ns1,AC\n", 5),
        ("Report, 2024\nname;n;m\na;1,5;2\nb;2,5;3\n", 2),
    ] {
        assert!(check(text).unwrap_err().to_string().contains(&format!("--header {row_count} ")), "{text}");
    }
    for text in ["", "a", "a,b\n\nx,auto\ny,4\n", "a,tags\n1,x;y\n2,y;z\n", "a;b\nx,y;1,5\nz;2,5\n"] {
        assert!(check(text).is_ok(), "{text}");
    }
}
