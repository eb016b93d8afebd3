use std::io::Read;

use proptest::prelude::*;

use super::*;
use crate::values::records::MAX_RECORD_BYTES;

/// A stream that returns at most `step` bytes per read.
struct Slow<R> {
    input: R,
    step: usize,
}

impl<R: Read> Read for Slow<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.step);
        self.input.read(&mut buffer[..length])
    }
}

impl<R: Read> Skip for Slow<R> {
    fn skip(&mut self, bytes: u64) -> io::Result<u64> {
        io::copy(&mut self.by_ref().take(bytes), &mut io::sink())
    }
}

fn rules(records: Records, min_bytes: u64, multiple: u64) -> Splitting {
    Splitting { records, header: HeaderRule::Lines(0), min_bytes, multiple }
}

fn delimited(end: &str, start: &str) -> Records {
    Records::Delimited { end: end.into(), start: start.into() }
}

fn text_of(text: &str, Chunk { header_bytes, body }: &Chunk) -> String {
    format!("{}{}", &text[..*header_bytes as usize], &text[body.start as usize..body.end as usize])
}

/// Returns the stdin of each task. It must not depend on the size of reads, or on where a batch was resumed.
fn split(text: &str, rules: &Splitting) -> Vec<String> {
    let chunks = |step, after| -> Vec<Chunk> {
        rules.chunks(Slow { input: text.as_bytes(), step }, after).map(Result::unwrap).collect()
    };
    let all = chunks(usize::MAX, None);
    for step in 1..4 {
        assert_eq!(chunks(step, None), all, "reads of {step}");
    }
    for (index, chunk) in all.iter().enumerate() {
        assert_eq!(chunks(2, Chunk::from_values(&chunk.to_values())), all[index + 1..], "after {chunk:?}");
    }
    all.iter().map(|chunk| text_of(text, chunk)).collect()
}

fn error_of(input: impl Read, rules: &Splitting) -> String {
    rules.chunks(Slow { input, step: usize::MAX }, None).find_map(Result::err).unwrap().to_string()
}

#[test]
fn a_chunk_ends_at_the_first_line_end_after_the_block_size() {
    assert_eq!(split("a\nbb\nccc\nd\ne", &rules(Records::lines(), 4, 1)), ["a\nbb\n", "ccc\n", "d\ne"]);
    assert_eq!(split("", &rules(Records::lines(), 4, 1)), [""; 0]);
}

#[test]
fn records_can_be_counted() {
    assert_eq!(split("1\n2\n3\n4\n5\n", &rules(Records::lines(), 0, 2)), ["1\n2\n", "3\n4\n", "5\n"]);
    assert_eq!(split("1\n2\n3\n4\n5\n", &rules(Records::lines(), 5, 2)), ["1\n2\n3\n4\n", "5\n"]);
}

#[test]
fn a_record_ends_between_its_end_and_the_next_start() {
    let text = "/foo, bar/, /baz, qux/,";
    assert_eq!(split(text, &rules(delimited(", ", ""), 0, 1)), ["/foo, ", "bar/, ", "/baz, ", "qux/,"]);
    assert_eq!(split(text, &rules(delimited("", "/"), 0, 1)), ["/foo, bar", "/, ", "/baz, qux", "/,"]);
    assert_eq!(split(text, &rules(delimited(", ", "/"), 0, 1)), ["/foo, bar/, ", "/baz, qux/,"]);
    assert_eq!(split("abcdefg", &rules(delimited("", ""), 3, 1)), ["abc", "def", "g"]);
    assert_eq!(split("abcde", &rules(delimited("", ""), 0, 2)), ["ab", "cd", "e"]);
}

#[test]
fn each_chunk_gets_the_header() {
    let with = |header| Splitting { header: HeaderRule::parse(header).unwrap(), ..rules(Records::lines(), 0, 1) };
    assert_eq!(split("h\n1\n2\n", &with(":")), ["h\n1\n", "h\n2\n"]);
    assert_eq!(split("h\ni\n1\n", &with("2")), ["h\ni\n1\n"]);
    assert_eq!(split("%a\n%b\n1\n2\n", &with("(%.*\n)*")), ["%a\n%b\n1\n", "%a\n%b\n2\n"]);
    assert_eq!(split("h\n", &with(":")), ["h\n"]);
    assert_eq!(split("h\r1\r2\r", &Splitting { records: delimited("\r", ""), ..with(":") }), ["h\r1\r", "h\r2\r"]);
    assert_eq!(error_of(&b"1\n"[..], &with("#")), "the input does not start with '#'");
    assert!(HeaderRule::parse("(").is_err());
}

#[test]
fn a_csv_row_ends_only_outside_quoted_fields() {
    let rows = ["\u{feff}\"a\nb\",c\r\n", "12\" pipe,x\n", "1, \"say \"\"\n\"\"\"\r", "\"\",\"\n\"\n", "\n", "last"];
    assert_eq!(split(&rows.concat(), &rules(Records::csv(None), 0, 1)), rows);
    assert_eq!(split("a;\"b\nc\n", &rules(Records::csv(Some(b',')), 0, 1)), ["a;\"b\n", "c\n"]);
}

#[test]
fn the_csv_separator_is_that_of_the_first_row() {
    for rows in [["a,b\n", "1,x;\"y\n", "2,\"\n\"\n"], ["\"a,,\";b\n", "1,5;x,\"y\n", "2;\"\n\"\n"]] {
        assert_eq!(split(&rows.concat(), &rules(Records::csv(None), 0, 1)), rows);
    }
}

#[test]
fn input_that_cannot_be_split_is_refused_with_its_position() {
    let csv = rules(Records::csv(None), 0, 1);
    assert_eq!(error_of(&b"a\n\"b\nc\n"[..], &csv), "the CSV row at byte 2 has an unclosed quote");
    assert!(error_of(&b"\xff\xfea\0\n\0"[..], &csv).starts_with("UTF-16 text cannot be split"));
    for (start, rules) in [(&b"a\n"[..], rules(Records::lines(), 0, 1)), (b"a\n\"", csv)] {
        let endless = start.chain(io::repeat(b'x').take(2 * MAX_RECORD_BYTES));
        assert!(error_of(endless, &rules).starts_with("the record near byte 2 exceeds the limit of 256"));
    }
}

proptest! {
    #[test]
    fn csv_chunks_consist_of_whole_rows(
        table in prop::collection::vec(prop::collection::vec("[a,\"\n\r ]{0,4}", 1..4), 1..12),
        min_bytes in 0..40_u64,
        count in 1..6_u64,
    ) {
        let quoted = |cell: &String| format!("\"{}\"", cell.replace('"', "\"\""));
        let rows: Vec<String> =
            table.iter().map(|row| row.iter().map(quoted).collect::<Vec<_>>().join(",") + "\n").collect();
        let (text, header) = (rows.concat(), rows[0].len());
        let rules = Splitting { header: HeaderRule::Lines(1), ..rules(Records::csv(None), min_bytes, 1) };
        let divided = rules.divide(Slow { input: text.as_bytes(), step: 3 }, text.len() as u64, count).unwrap();
        prop_assert_eq!(divided.len() as u64, count);
        for chunks in [split(&text, &rules), divided.iter().map(|chunk| text_of(&text, chunk)).collect()] {
            let mut joined = rows[0].clone();
            for chunk in chunks {
                prop_assert_eq!(&chunk[..header], &rows[0]);
                joined += &chunk[header..];
                prop_assert!((1..=rows.len()).any(|count| rows[..count].concat() == joined));
            }
            prop_assert_eq!(&joined, &text);
        }
    }

    #[test]
    fn no_byte_is_lost_or_repeated(
        text in "[ab\n]{0,40}", end in "[ab\n]{0,2}", start in "[ab]{0,2}", min_bytes in 0..9_u64, multiple in 1..4_u64,
    ) {
        let chunks = split(&text, &rules(delimited(&end, &start), min_bytes, multiple));
        prop_assert_eq!(chunks.concat(), text);
        for pair in chunks.windows(2) {
            prop_assert!(pair[0].ends_with(&end) && pair[0].len() as u64 >= min_bytes.max(1));
        }
    }
}
