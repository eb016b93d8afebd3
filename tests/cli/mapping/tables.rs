//! Tests of how `titan map` reads tables and lists in real-world formats.
//!
//! Each file is either parsed like its plain UTF-8 equivalent, or rejected before any task runs.

use titan_tests::test_env::TestEnv;

/// Writes `table` to `t.csv` and runs `script`. Asserts that stdout equals `expected` and that stderr is empty.
#[track_caller]
fn assert_prints(table: impl AsRef<[u8]>, script: &str, expected: &str) {
    let env = TestEnv::new();
    env.write("t.csv", table);
    let output = env.run_sh(script).assert_exit_code(0);
    assert_eq!((&*output.stdout_text(), &*output.stderr), (expected, ""), "{script}");
}

/// Writes `table` to `t.csv` and runs `script`. Asserts that titan starts no batch, and fails with an error that
/// contains all `expected_texts`.
#[track_caller]
fn assert_rejected(table: impl AsRef<[u8]>, script: &str, expected_texts: &[&str]) {
    let env = TestEnv::new();
    env.write("t.csv", table);
    let output = env.run_sh(script).assert_exit_code(2);
    assert_eq!(output.stdout_text(), "", "{script}");
    for text in expected_texts {
        assert!(output.stderr.contains(text), "{text:?} isn't in: {}", output.stderr);
    }
    assert_eq!(env.work_files(), ["t.csv"], "{script}");
    assert!(!env.batches_dir().exists(), "{script}");
}

fn encode_utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(to_bytes).collect()
}

#[test]
fn table_parsing_normalizes_encoding_line_endings_and_whitespace() {
    const PLAIN_CSV: &str = "city,days\nKöln,3\nOslo,5\n";
    let crlf_csv = PLAIN_CSV.replace('\n', "\r\n");
    for table in [
        PLAIN_CSV.as_bytes().to_vec(),
        crlf_csv.clone().into_bytes(),
        format!("\u{feff}{crlf_csv}").into_bytes(),
        PLAIN_CSV.replace('\n', "\r").into_bytes(),
        encode_utf16(&format!("\u{feff}{crlf_csv}"), u16::to_le_bytes),
        encode_utf16(&format!("\u{feff}{PLAIN_CSV}"), u16::to_be_bytes),
        "\"city\",\"days\"\r\n\"Köln\",\"3\"\r\n\"Oslo\",\"5\"\r\n".into(),
        "\ncity , days\n\nKöln, 3\n,\nOslo ,5\n,,\n".into(),
    ] {
        assert_prints(
            table,
            "$titan map -k --colsep , --header : echo '{days} in {city}' :::: t.csv",
            "3 in Köln\n5 in Oslo\n",
        );
    }
}

#[test]
fn quoted_cells_can_contain_separators_and_newlines() {
    let table = "who,note\n\"Doe, Jane\",\"two\nlines\"\n\"5\"\" nail\",x\n";
    assert_prints(
        table,
        "$titan map -k --colsep , --header : echo '<{who}|{note}>' :::: t.csv",
        "<Doe, Jane|two\nlines>\n<5\" nail|x>\n",
    );
    assert_prints("\"a;b\";c\n", "$titan map --csv --colsep ';' echo '{2} {1}' :::: t.csv", "c a;b\n");
    assert_prints("\"a,b\",c\n", "cat t.csv | $titan map --csv -s 'echo {2} \"{1}\"'", "c a,b\n");
    // Quotes that do not enclose an entire cell are literal characters. With `--csv`, they are an error.
    assert_prints(
        "\"a\" or \"b\",c\n\"d,e\n",
        "$titan map -k --colsep , echo '{2}-{1}' :::: t.csv",
        "c-\"a\" or \"b\"\ne-\"d\n",
    );
    assert_rejected(
        "a,b\n\"c,d\n",
        "$titan map --csv echo {1} :::: t.csv",
        &["t.csv, line 2", "unbalanced double quotes"],
    );
}

#[test]
fn placeholders_select_columns_and_sources_by_name_or_position() {
    let table = "model,lr\nsmall,0.1\nlarge,\n";
    // With `--header :`, the first value of a source is its name, so `run` has the values 7 and 8. The placeholders
    // `{run}`, `{3}` and `{-1}` all refer to that source.
    let map_command =
        "$titan map -k --colsep , --header : echo '{model} {lr} {run} {3} {-1}' :::: t.csv ::: run 7 8 2>&1";
    assert_prints(table, map_command, "small 0.1 7 7 7\nsmall 0.1 8 8 8\nlarge  7 7 7\nlarge  8 8 8\n");
    assert_rejected("a,b\n", "$titan map --colsep , echo {4} :::: t.csv ::: x", &["{4}", "each task has 3 values"]);
    assert_rejected("a,b\n", "$titan map --colsep , echo {3} :::: t.csv", &["{3}", "each task has 2 values"]);
}

#[test]
fn unknown_column_error_shows_table_header() {
    let table = "Sample,depth\ns1,10\n";
    let map_command = "$titan map --colsep , --header : -a t.csv";
    let wrong_case_error =
        ["unknown column 'sample': did you mean {Sample}?", "the first line of t.csv is 'Sample,depth'"];
    assert_rejected(table, &format!("{map_command} -s 'echo {{depth}} > {{sample}}.out'"), &wrong_case_error);
    assert_rejected(table, &format!("{map_command} echo {{sample}}"), &wrong_case_error);
    assert_rejected(table, &format!("{map_command} -o '{{sample.}}.out' touch {{Sample}}"), &wrong_case_error);
    assert_rejected(
        table,
        &format!("{map_command} --trc '{{dpeth}}' touch {{Sample}}"),
        &["'dpeth': did you mean {depth}?"],
    );
    assert_rejected("id;n\n1;2\n", &format!("{map_command} echo {{id}}"), &["'id;n'", "--colsep ';'"]);
    assert_rejected(
        "Runs of June\nid,n\n1,2\n",
        &format!("{map_command} echo {{id}}"),
        &["'Runs of June' looks like a title", "--skip-first-line"],
    );
}

#[test]
fn braces_without_column_name_are_left_unchanged() {
    let script = r#"x=5; awk "{ print \$1 }" /dev/null; echo "{1..3} ${x} %{code} {\"n\": {n}}""#;
    assert_prints(
        "n\n7\n",
        &format!("$titan map --header : -s '{script}' :::: t.csv"),
        "{1..3} 5 %{code} {\"n\": 7}\n",
    );
    // Without a header, `{n}` is not a placeholder.
    assert_prints("7\n", "$titan map echo {n} {} :::: t.csv", "{n} 7\n");
}

#[test]
fn column_separator_is_regex_or_literal() {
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
        assert_prints(
            format!("{row}\n"),
            &format!("$titan map --colsep '{separator}' echo '{{2}}_{{1}}' :::: t.csv"),
            "b_a\n",
        );
    }
    assert_rejected(
        "a b\n",
        r"$titan map --colsep '\s*' echo {1} :::: t.csv",
        &["matches the empty string", "use + instead of *"],
    );
    assert_rejected(
        "a b\n",
        "$titan map --colsep '[ ' echo {1} :::: t.csv",
        &["is not a valid regular expression", r"--colsep '\[ '"],
    );
}

#[test]
fn row_with_extra_cells_is_rejected_with_line_number() {
    let map_command = "$titan map --colsep , --header : echo {out} :::: t.csv";
    assert_rejected(
        "who,out\nDoe,a.dat\nSmith, John,b.dat\n",
        map_command,
        &["t.csv, line 3: the row has 3 columns", "double quotes"],
    );
}

#[test]
fn first_piped_row_runs_before_second_arrives() {
    // The writer sends the second row only after the task of the first row has created its file.
    let writer_script =
        "{ printf 'n,m\\r\\n1,2\\r\\n'; until [ -e 2.seen ]; do sleep 0.02; done; printf '3,4\\r\\n'; }";
    assert_prints(
        "",
        &format!("{writer_script} | $titan map --colsep , --header : -s 'touch {{m}}.seen'; ls *.seen"),
        "2.seen\n4.seen\n",
    );
}

#[test]
fn resume_restores_column_names_from_piped_header() {
    let env = TestEnv::new();
    // Both tasks fail until the file `go` exists. The pipe is closed by the time of the retry.
    let map_command = "printf 'n,m\\n1,2\\n3,4\\n' | $titan map -j1 --colsep , --header : -s 'test -e go && echo {m}'";
    env.run_sh(map_command).assert_exit_code(1);
    env.write("go", "");
    let output = env.run_sh("$titan resume --retry-failed map");
    assert_eq!(output.assert_exit_code(0).stdout_text(), "2\n4\n");
}

#[test]
fn lists_are_read_verbatim_and_wrong_formats_are_diagnosed() {
    let env = TestEnv::new();
    assert_prints("a\r\nb\r\n", r"$titan map -k -d '\r\n' echo {}. :::: t.csv", "a.\nb.\n");
    env.write("t.csv", "a;b\n");
    env.run_sh("$titan map --csv echo :::: t.csv")
        .assert_exit_code(0)
        .assert_stderr_contains("the row has only one field (for semicolon-separated fields, use --colsep ';')");
    assert_prints("a::b c::", "$titan map -k -d :: echo {}. :::: t.csv", "a.\nb c.\n");
    assert_rejected(
        "a\rb\r",
        "$titan map echo :::: t.csv",
        &["t.csv: the input has CR (classic Mac OS) line endings", r"-d '\r'"],
    );
    assert_rejected("\"a; b\";3\n", "$titan map --csv echo :::: t.csv", &["--colsep ';'"]);
    // The magic number of a gzip file.
    assert_rejected(
        b"\x1f\x8b\x08\0x",
        "$titan map echo :::: t.csv",
        &["t.csv: the input is compressed; decompress it first: zcat FILE"],
    );
    assert_rejected(
        "a\0b\0",
        "cat t.csv | $titan map echo :::: t.csv",
        &["line 1: the value contains a NUL byte", "use -0"],
    );
    assert_rejected(
        encode_utf16("ab\ncd\n", u16::to_le_bytes),
        "$titan map echo :::: t.csv",
        &["the input is UTF-16LE without a byte-order mark", "iconv"],
    );
}

#[test]
fn title_above_header_is_refused_and_its_hint_works() {
    let map = "$titan map -k --csv --header :";
    for (preamble, header_line) in [
        ("Runs of June,,,\n", 2),
        ("Runs\nJune\n", 3),
        ("# a,b,c,d\n", 2),
        ("Runs, by A, B, C, D\n", 2),
        ("Date,2026-06-01,By,me\n\n", 3),
        ("# a\n# b\n", 3),
        ("Date,June,me,\n", 2),
        ("Date,June,,\nBy,me,,\n,,,\n", 4),
    ] {
        let table = format!("{preamble}id,a,b,c\n1,2,3,4\n");
        let hint = if header_line == 2 { "--skip-first-line".to_owned() } else { format!("tail -n +{header_line} ") };
        for script in [format!("{map} echo {{1}} :::: t.csv"), format!("cat t.csv | {map} echo")] {
            assert_rejected(&table, &script, &["looks like a title", &hint]);
        }
        assert_prints(&table, &format!("tail -n +{header_line} t.csv | {map} echo {{c}}"), "4\n");
    }
    assert_prints("Runs\nid,n\n1,2\n", &format!("{map} --skip-first-line echo {{n}} :::: t.csv"), "2\n");
    // A word in a column of numbers does not make a header.
    for table in ["m,n\na,auto\nb,2\n", "m,2026\na,NA\nb,2\n", "m, n\na, auto\nb, 2\n", "#m,n\na,auto\nb,2\n"] {
        assert_prints(table, &format!("{map} echo {{1}} :::: t.csv"), "a\nb\n");
    }
    // An index column and a remark have no name either.
    for table in [",n\n0,1\n1,2\n", "n,\n1,odd\n2,\n", "m,n,\n0,1,odd\n0,2,even\n"] {
        assert_prints(table, &format!("{map} echo {{n}} :::: t.csv"), "1\n2\n");
    }
}

#[test]
fn only_data_section_of_a_sample_sheet_is_run() {
    for sheet in [
        "[Header],\r\nDate,June\r\n,\r\n[Reads],\r\n151,\r\n[Data],\r\nSample_ID,index\r\ns1,AC\r\ns2,GT\r\n",
        "[Header]\nVersion,2\n[BCLConvert_Data]\nSample_ID,index\ns1,AC\ns2,GT\n\n[Cloud_Data]\nSample_ID,x\ns1,y\n",
    ] {
        assert_prints(sheet, "$titan map -k --csv --header : echo {Sample_ID} {2} :::: t.csv", "s1 AC\ns2 GT\n");
        assert_prints(sheet, "cat t.csv | $titan map -k --csv --header : echo", "s1 AC\ns2 GT\n");
        assert_prints(sheet, "$titan map -k --csv --header : --skip-first-line echo {1} :::: t.csv", "s1\ns2\n");
        assert_rejected(sheet, "$titan map --csv echo :::: t.csv", &["sample sheet", "--header :"]);
    }
    assert_rejected("[Header]\na,b\n", "$titan map --csv --header : echo :::: t.csv", &["no [Data] section"]);
}

#[test]
fn title_of_split_input_is_refused_and_its_hint_works() {
    for table in ["Runs\nid,n\n1,2\n", "Runs\r\nid;n\r\n1;2\r\n", "\u{feff}# June,final\nid,n\n1,2\n"] {
        let env = TestEnv::new();
        env.write("t.csv", table);
        for map in ["$titan map --pipepart --csv -a t.csv", "cat t.csv | $titan map --pipe --csv"] {
            let output = env.run_sh(&format!("{map} cat")).assert_exit_code(2);
            assert_eq!(output.assert_stderr_contains("--header 2").stdout_text(), "");
            for count in [1, 2] {
                assert_prints(table, &format!("{map} --header {count} cat"), table);
            }
        }
        env.write("b.toml", "[[job]]\nname = 'a'\nshell = 'cat'\nstdin = 't.csv'\nsplit = { chunks = 2, csv = true }");
        env.run_titan("batch b.toml").assert_exit_code(1).assert_stderr_contains("header = 2");
    }
}

#[test]
fn table_that_may_have_a_title_runs_with_a_warning() {
    for table in ["m,n\n\na,auto\nb,2\n", "m,n\r\r\na,auto\r\r\nb,2\r\r\n", "m,2024-01-01\na,absent\nb,8\n"] {
        let output =
            TestEnv::new().run_sh(&format!("printf '{table}' >t; $titan map -k --csv --header : echo {{m}} :::: t"));
        assert_eq!(output.assert_stderr_contains("looks like a title").stdout_text(), "a\nb\n");
    }
}

#[test]
fn invalid_row_of_an_open_pipe_gets_no_resume_hint() {
    let script = r"(printf 'a\n1,2\n'; until test -e done; do sleep 0.02; done) | { $titan map --csv --header : echo; touch done; }";
    TestEnv::new().run_sh(script).assert_stderr_contains("a new 'titan map'").assert_stderr_excludes("titan resume");
}

#[test]
fn title_causes_a_warning_without_header_option() {
    let env = TestEnv::new();
    let map = |table: &str| env.run_sh(&format!("printf '{table}' | $titan map --csv echo")).assert_exit_code(0);
    map("Runs\nid,n\n1,2\n").assert_stderr_contains("every row is a task");
    assert_eq!(map("a\nb,c\nd,e\n").stderr, "");
}
