//! Compares the output that a page shows with the real output, apart from what differs between runs.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::{Captures, Regex};

use super::page::Tolerance;

/// Stands for any number of lines, or within a line for any text.
pub(super) const WILDCARD: &str = "...";

/// The batch IDs that pages use in place of the real ones.
static EXAMPLE_ID: LazyLock<Regex> = LazyLock::new(|| regex(r"\b(k3f9|m7qa|x2dn|b8tw|r5hc|w4zp)\b"));
static NUMBER: LazyLock<Regex> = LazyLock::new(|| regex(r"\b\d+([.,]\d+)*\b( tasks?\b)?"));
/// A row of a table of hosts, whose numbers depend on the machine and on which host was free first.
static HOST_ROW: LazyLock<Regex> = LazyLock::new(|| regex(r"^\s*render\d\b"));
/// Lines whose presence depends on timing.
static IGNORED_LINE: LazyLock<Regex> = LazyLock::new(|| {
    let job_notification = r"\[\d+\]([-+ ] +[A-Z].*| \d+)";
    // Titan lists only large or slow traffic, and how much it compresses depends on the speed of the link.
    let traffic = r" +sent .*, received .*";
    let slow_start = r"titan: (uploading the titan executable|\S+: the pod is pending \(ContainerCreating).*";
    regex(&format!("^({job_notification}|{traffic}|{slow_start})$"))
});
/// Each pattern with its replacement, in the order in which they apply.
static MASKS: LazyLock<[(Regex, &str); 10]> = LazyLock::new(|| {
    [
        (r"\s+", " "),
        (r"\b\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d(\.\d+)?)?Z?)?", "<date>"),
        (r"\b\d\d:\d\d:\d\d(\.\d+)?", "<time>"),
        (r"\b\d+(\.\d+)?( ?([KMGT]iB|B)| [kMG]?([a-z]+))?/s\b", "<rate $4>"),
        (r"\b\d+(\.\d+)? (ms|s|min|h|d)( \d+ (s|min|h))?\b", "<duration>"),
        (r"\b\d+(\.\d+)? ?([KMGT]iB|B)\b", "<size>"),
        (r"\brender\d((,| and) render\d)*\b", "<host>"),
        (r"^(<host> \d+ tasks?), \d+ failed attempts?", "$1"),
        // A short batch can finish before every host is ready.
        (r"^(<host> 0 tasks) \(starting\)$", "$1"),
        // Titan lists this phase only if it took long.
        (r", shutdown <duration>", ""),
    ]
    .map(|(pattern, replacement)| (regex(pattern), replacement))
});

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// The real ID that each example ID stands for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct BatchIds(BTreeMap<String, String>);

impl BatchIds {
    /// Adds the IDs of `later`, which replace earlier meanings of the same example ID.
    pub(super) fn update(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    /// Replaces the example IDs in a command with the real ones.
    pub(super) fn substitute(&self, command: &str) -> String {
        let real_id = |found: &Captures<'_>| self.0.get(&found[0]).map_or(&found[0], String::as_str).to_owned();
        EXAMPLE_ID.replace_all(command, real_id).into_owned()
    }
}

/// Returns the batch IDs in `actual` if it matches the lines that the page shows.
pub(super) fn match_output(shown: &[String], actual: &str, tolerance: Tolerance) -> Option<BatchIds> {
    let patterns: Vec<LinePattern> =
        mask_lines(shown.iter().map(String::as_str), tolerance).iter().map(|line| LinePattern::new(line)).collect();
    let lines = mask_lines(actual.lines(), tolerance);
    if tolerance.any_order { match_in_any_order(&patterns, lines) } else { match_in_order(&patterns, &lines) }
}

fn mask_lines<'a>(lines: impl Iterator<Item = &'a str>, tolerance: Tolerance) -> Vec<String> {
    let lines = lines.filter(|line| !line.trim().is_empty() && !IGNORED_LINE.is_match(line));
    let mask = |line: &str| {
        let mut masked = line.trim().to_owned();
        for (pattern, replacement) in MASKS.iter() {
            masked = pattern.replace_all(&masked, *replacement).into_owned();
        }
        if tolerance.any_numbers || HOST_ROW.is_match(line) {
            masked = NUMBER.replace_all(&masked, "<number>").into_owned();
        }
        masked
    };
    lines.map(mask).collect()
}

enum LinePattern {
    AnyLines,
    /// One line. The expression has a capture group for each example ID.
    Line {
        expression: Regex,
        example_ids: Vec<String>,
    },
}

impl LinePattern {
    fn new(shown: &str) -> Self {
        if shown == WILDCARD {
            return Self::AnyLines;
        }
        let parts: Vec<String> = shown.split(WILDCARD).map(regex::escape).collect();
        let expression = format!("^{}$", parts.join(".*"));
        Self::Line {
            expression: regex(&EXAMPLE_ID.replace_all(&expression, "([a-z0-9]{4})")),
            example_ids: EXAMPLE_ID.find_iter(shown).map(|id| id.as_str().to_owned()).collect(),
        }
    }

    fn match_line(&self, line: &str) -> Option<BatchIds> {
        let Self::Line { expression, example_ids } = self else { return None };
        let captures = expression.captures(line)?;
        let real_ids = captures.iter().skip(1).flatten().map(|id| id.as_str().to_owned());
        Some(BatchIds(example_ids.iter().cloned().zip(real_ids).collect()))
    }
}

fn match_in_order(patterns: &[LinePattern], lines: &[String]) -> Option<BatchIds> {
    match patterns {
        [] => lines.is_empty().then(BatchIds::default),
        [LinePattern::AnyLines, rest @ ..] => (0..=lines.len()).find_map(|start| match_in_order(rest, &lines[start..])),
        [pattern, rest @ ..] => {
            let mut ids = pattern.match_line(lines.first()?)?;
            ids.update(match_in_order(rest, &lines[1..])?);
            Some(ids)
        }
    }
}

fn match_in_any_order(patterns: &[LinePattern], mut lines: Vec<String>) -> Option<BatchIds> {
    let mut ids = BatchIds::default();
    let mut allows_more_lines = false;
    for pattern in patterns {
        if matches!(pattern, LinePattern::AnyLines) {
            allows_more_lines = true;
            continue;
        }
        let (index, line_ids) =
            lines.iter().enumerate().find_map(|(index, line)| Some((index, pattern.match_line(line)?)))?;
        lines.remove(index);
        ids.update(line_ids);
    }
    (allows_more_lines || lines.is_empty()).then_some(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare(shown: &str, actual: &str, tolerance: Tolerance) -> Option<BatchIds> {
        match_output(&shown.lines().map(str::to_owned).collect::<Vec<_>>(), actual, tolerance)
    }

    fn matches(shown: &str, actual: &str) -> bool {
        compare(shown, actual, Tolerance::default()).is_some()
    }

    #[test]
    fn times_rates_sizes_and_hosts_may_differ() {
        assert!(matches("8 tasks in 0.41 s, 41.9 Mpixels/s", "8 tasks in 1 min 3 s, 900.0 kpixels/s"));
        assert!(matches("2027-01-02 10:00:00  sent 31 B at 2.0 MiB/s", "2030-12-31 23:59:59 sent 1.5 KiB at 7 B/s"));
        assert!(matches(
            "failed on render1\n  render1   7 tasks",
            "failed on render2, render3\n  render1  1 task, 1 failed attempt"
        ));
    }

    #[test]
    fn other_text_counts_and_order_must_be_equal() {
        for actual in ["9 tasks\nb", "8 jobs\nb", "b\n8 tasks", "8 tasks", "8 tasks\nb\nc", ""] {
            assert!(!matches("8 tasks\nb", actual), "{actual}");
        }
        assert!(!matches("", "a warning"));
    }

    #[test]
    fn attributes_allow_other_numbers_or_another_order() {
        let any_numbers = Tolerance { any_numbers: true, ..Tolerance::default() };
        assert!(compare("3 running", "12 running", any_numbers).is_some());
        assert!(compare("3 running", "3 failed", any_numbers).is_none());
        let any_order = Tolerance { any_order: true, ..Tolerance::default() };
        assert!(compare("a\nb", "b\na", any_order).is_some());
        assert!(compare("a\nb", "b\na\na", any_order).is_none());
    }

    #[test]
    fn wildcard_stands_for_lines_or_text() {
        assert!(matches("a\n...\nz (...)", "a\nb\nc\nz (why)"));
        assert!(matches("a\n...", "a"));
        assert!(!matches("a\n...\nz", "a\nb"));
    }

    #[test]
    fn later_commands_get_the_real_batch_id() {
        let ids = compare("saved train.k3f9-2.log", "saved train.a7bc-2.log", Tolerance::default()).unwrap();
        assert_eq!(ids.substitute("titan fetch k3f9 && ls k3f9-2 m7qa"), "titan fetch a7bc && ls a7bc-2 m7qa");
    }
}
