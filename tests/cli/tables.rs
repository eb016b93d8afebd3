//! Tables and lists as people save them, through `titan map`: each is read as the clean file, or refused before anything runs.

use titan_tests::test_env::Desk;

/// Asserts that a line of sh, with a table beside it, prints this text, and that titan says nothing else.
#[track_caller]
fn prints(table: impl AsRef<[u8]>, text: &str, expected: &str) {
    let desk = Desk::new();
    desk.write("t.csv", table);
    let outcome = desk.sh(text).expect(0);
    assert_eq!((&*outcome.text(), &*outcome.stderr), (expected, ""), "{text}");
}

/// Asserts that a line of sh is refused before anything begins, with these words.
#[track_caller]
fn refuses(table: impl AsRef<[u8]>, text: &str, words: &[&str]) {
    let desk = Desk::new();
    desk.write("t.csv", table);
    let outcome = desk.sh(text).expect(2);
    assert_eq!(outcome.text(), "", "{text}");
    for word in words {
        assert!(outcome.stderr.contains(word), "{word:?} isn't in: {}", outcome.stderr);
    }
    assert_eq!(desk.work_files(), ["t.csv"], "{text}");
    assert!(!desk.batches().exists(), "{text}");
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

#[test]
fn a_table_is_read_as_the_clean_file_however_it_was_saved() {
    const CLEAN: &str = "city,days\nKöln,3\nOslo,5\n";
    let dos = CLEAN.replace('\n', "\r\n");
    for saved in [
        CLEAN.as_bytes().to_vec(),
        dos.clone().into_bytes(),
        format!("\u{feff}{dos}").into_bytes(),
        CLEAN.replace('\n', "\r").into_bytes(),
        utf16(&format!("\u{feff}{dos}"), u16::to_le_bytes),
        utf16(&format!("\u{feff}{CLEAN}"), u16::to_be_bytes),
        "\"city\",\"days\"\r\n\"Köln\",\"3\"\r\n\"Oslo\",\"5\"\r\n".into(),
        "\ncity , days\n\nKöln, 3\n,\nOslo ,5\n,,\n".into(),
    ] {
        prints(
            saved,
            "$titan map -k --colsep , --header : echo '{days} in {city}' :::: t.csv",
            "3 in Köln\n5 in Oslo\n",
        );
    }
}

#[test]
fn cells_in_quotes_hold_separators_and_lines() {
    let table = "who,note\n\"Doe, Jane\",\"two\nlines\"\n\"5\"\" nail\",x\n";
    prints(
        table,
        "$titan map -k --colsep , --header : echo '<{who}|{note}>' :::: t.csv",
        "<Doe, Jane|two\nlines>\n<5\" nail|x>\n",
    );
    prints("\"a;b\";c\n", "$titan map --csv --colsep ';' echo '{2} {1}' :::: t.csv", "c a;b\n");
    prints("\"a,b\",c\n", "cat t.csv | $titan map --csv -s 'echo {2} \"{1}\"'", "c a,b\n");
    // Quotes that don't enclose a cell are characters. With --csv they are refused.
    prints(
        "\"a\" or \"b\",c\n\"d,e\n",
        "$titan map -k --colsep , echo '{2}-{1}' :::: t.csv",
        "c-\"a\" or \"b\"\ne-\"d\n",
    );
    refuses("a,b\n\"c,d\n", "$titan map --csv echo {1} :::: t.csv", &["t.csv, line 2", "unbalanced double quotes"]);
}

#[test]
fn columns_and_further_sources_have_their_names_and_numbers() {
    let table = "model,lr\nsmall,0.1\nlarge\n";
    let map = "$titan map -k --colsep , --header : echo '{model} {lr} {run} {3} {-1}' :::: t.csv ::: run 7 8 2>&1";
    let told = "titan: t.csv, line 3: the row has 1 column, but the header has 2, so Titan leaves the missing columns \
         empty\n";
    prints(table, map, &format!("{told}small 0.1 7 7 7\nsmall 0.1 8 8 8\nlarge  7 7 7\nlarge  8 8 8\n"));
    refuses("a,b\n", "$titan map --colsep , echo {4} :::: t.csv ::: x", &["{4}", "each task has 3 values"]);
    refuses("a,b\n", "$titan map --colsep , echo {3} :::: t.csv", &["{3}", "each task has 2 values"]);
}

#[test]
fn a_word_that_is_no_column_is_refused_with_what_the_table_has() {
    let table = "Sample,depth\ns1,10\n";
    let map = "$titan map --colsep , --header : -a t.csv";
    let capital = ["unknown column 'sample': did you mean {Sample}?", "the first line of t.csv is 'Sample,depth'"];
    refuses(table, &format!("{map} -s 'echo {{depth}} > {{sample}}.out'"), &capital);
    refuses(table, &format!("{map} echo {{sample}}"), &capital);
    refuses(table, &format!("{map} -o '{{sample.}}.out' touch {{Sample}}"), &capital);
    refuses(table, &format!("{map} --trc '{{dpeth}}' touch {{Sample}}"), &["'dpeth': did you mean {depth}?"]);
    refuses("id;n\n1;2\n", &format!("{map} echo {{id}}"), &["'id;n'", "--colsep ';'"]);
    refuses("Runs of June\nid,n\n1,2\n", &format!("{map} echo {{id}}"), &["unknown column 'id'", "'Runs of June'"]);
}

#[test]
fn braces_that_are_no_names_stay() {
    let script = r#"x=5; awk "{ print \$1 }" /dev/null; echo "{1..3} ${x} %{code} {\"n\": {n}}""#;
    prints("n\n7\n", &format!("$titan map --header : -s '{script}' :::: t.csv"), "{1..3} 5 %{code} {\"n\": 7}\n");
    // Without a header there are no names.
    prints("7\n", "$titan map echo {n} {} :::: t.csv", "{n} 7\n");
}

#[test]
fn a_separator_is_a_pattern_or_the_character_that_was_typed() {
    for (separator, row) in [
        (r"\s+", "a \t b"),
        (" +", "a    b"),
        ("[,;]", "a;b"),
        (r"\t", "a\tb"),
        ("|", "a|b"),
        (r"\|", "a|b"),
        (".", "a.b"),
        ("*", "a*b"),
        ("::", "a::b"),
        (" | ", "a | b"),
    ] {
        prints(
            format!("{row}\n"),
            &format!("$titan map --colsep '{separator}' echo '{{2}}_{{1}}' :::: t.csv"),
            "b_a\n",
        );
    }
    refuses(
        "a b\n",
        r"$titan map --colsep '\s*' echo {1} :::: t.csv",
        &["matches the empty string", "use + instead of *"],
    );
    refuses(
        "a b\n",
        "$titan map --colsep '[ ' echo {1} :::: t.csv",
        &["is not a valid regular expression", r"--colsep '\[ '"],
    );
}

#[test]
fn a_row_with_more_cells_than_names_is_refused_with_its_line() {
    let map = "$titan map --colsep , --header : echo {out} :::: t.csv";
    refuses("who,out\nDoe,a.dat\nSmith, John,b.dat\n", map, &["t.csv, line 3: the row has 3 columns", "double quotes"]);
}

#[test]
fn the_first_row_of_a_pipe_runs_before_there_is_a_second() {
    let writer = "{ printf 'n,m\\r\\n1,2\\r\\n'; until [ -e 2.seen ]; do sleep 0.02; done; printf '3,4\\r\\n'; }";
    prints(
        "",
        &format!("{writer} | $titan map --colsep , --header : -s 'touch {{m}}.seen'; ls *.seen"),
        "2.seen\n4.seen\n",
    );
}

#[test]
fn names_from_a_pipe_are_known_when_its_batch_is_gone_on_with() {
    let desk = Desk::new();
    let map = "printf 'n,m\\n1,2\\n3,4\\n' | $titan map -j1 --colsep , --header : -s 'test -e go && echo {m}'";
    desk.sh(map).expect(1);
    desk.write("go", "");
    let outcome = desk.sh("$titan resume --retry-failed map");
    assert_eq!(outcome.expect(0).text(), "2\n4\n");
}

#[test]
fn a_list_keeps_its_bytes_and_what_cant_be_one_is_called_by_its_name() {
    let desk = Desk::new();
    desk.write("t.csv", "a\r\nb\r\n");
    let outcome = desk.sh("$titan map -k echo {}. :::: t.csv").expect(0);
    assert_eq!(outcome.text(), "a\r.\nb\r.\n");
    outcome.says(r"to remove it, use -d '\r\n'");
    prints("a\r\nb\r\n", r"$titan map -k -d '\r\n' echo {}. :::: t.csv", "a.\nb.\n");
    desk.write("t.csv", "a;b\n");
    desk.sh("$titan map --csv echo :::: t.csv")
        .expect(0)
        .says("the row has only one field (for semicolon-separated fields, use --colsep ';')");
    prints("a::b c::", "$titan map -k -d :: echo {}. :::: t.csv", "a.\nb c.\n");
    refuses(
        "a\rb\r",
        "$titan map echo :::: t.csv",
        &["t.csv: the input has CR (classic Mac OS) line endings", r"-d '\r'"],
    );
    refuses("\"a; b\";3\n", "$titan map --csv echo :::: t.csv", &["--colsep ';'"]);
    refuses(
        b"\x1f\x8b\x08\0x",
        "$titan map echo :::: t.csv",
        &["t.csv: the input is compressed; decompress it first: zcat FILE"],
    );
    refuses("a\0b\0", "cat t.csv | $titan map echo :::: t.csv", &["line 1: the value contains a NUL byte", "use -0"]);
    refuses(
        utf16("ab\ncd\n", u16::to_le_bytes),
        "$titan map echo :::: t.csv",
        &["the input is UTF-16LE without a byte-order mark", "iconv"],
    );
}
