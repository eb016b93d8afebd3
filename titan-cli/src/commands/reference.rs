//! Generates `docs/reference/cli.md` from the clap definitions, and checks that the committed page is current and
//! that its examples are valid.
//!
//! To update the page: `INSTA_UPDATE=always cargo test -p titan-cli --lib commands::reference`.

use std::fs;
use std::path::Path;

use clap::builder::PossibleValue;
use clap::{Arg, Command, CommandFactory, Parser};

use super::Cli;

const INTRODUCTION: &str = "\
# Command-line reference

<!-- Generated from the help text. To update: INSTA_UPDATE=always cargo test -p titan-cli --lib commands::reference -->

`titan COMMAND --help` prints the same information, and `titan --version` prints the version. Options that several
commands accept are listed once, under [Shared options](#shared-options).";

/// One row of a table of arguments or options.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OptionRow {
    /// The help heading under which the option is listed.
    heading: String,
    /// The long flag, such as `--json`, or the usage form of an argument that has none.
    name: String,
    /// The complete table row.
    markdown: String,
}

/// The section of the page that documents one command or subcommand.
struct CommandSection {
    command: Command,
    /// The full command name, such as `titan run zoom`.
    full_name: String,
    /// For a subcommand, the full name of the command whose options it inherits, such as `titan run`.
    parent_name: Option<String>,
    rows: Vec<OptionRow>,
}

fn render_page() -> String {
    let mut root = Cli::command();
    root.build();
    let mut sections = Vec::new();
    for command in visible_subcommands(&root) {
        sections.push(CommandSection::new(command, None));
        sections.extend(visible_subcommands(command).map(|subcommand| CommandSection::new(subcommand, Some(command))));
    }
    let shared_options = find_shared_options(&sections);
    let index_rows =
        sections.iter().map(|section| format!("| {} | {} |", format_link(&section.full_name), section.about()));
    let mut blocks = vec![INTRODUCTION.to_owned(), format_table("Command", index_rows)];
    blocks.extend(sections.iter().flat_map(|section| section.render_blocks(&shared_options)));
    blocks.push("## Shared options".to_owned());
    for (heading, rows) in group_by_heading(shared_options.iter().copied()) {
        blocks.extend([format!("### {heading}"), format_table("Option", rows.iter().map(|row| row.markdown.clone()))]);
    }
    blocks.join("\n\n") + "\n"
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// Returns the options that are identical in two or more commands. Options under clap's default headings are excluded.
///
/// Of several options with one name, only the first is shared. The others stay with their commands, which
/// distinguishes them.
fn find_shared_options(sections: &[CommandSection]) -> Vec<&OptionRow> {
    let mut shared_options: Vec<&OptionRow> = Vec::new();
    for row in sections.iter().filter(|section| section.parent_name.is_none()).flat_map(|section| &section.rows) {
        let has_custom_heading = !["Arguments", "Options"].contains(&row.heading.as_str());
        let command_count = sections.iter().filter(|section| section.rows.contains(row)).count();
        if has_custom_heading && command_count > 1 && shared_options.iter().all(|shared| shared.name != row.name) {
            shared_options.push(row);
        }
    }
    shared_options
}

/// Groups rows by heading, in order of first appearance.
fn group_by_heading<'r>(rows: impl Iterator<Item = &'r OptionRow>) -> Vec<(&'r str, Vec<&'r OptionRow>)> {
    let mut groups: Vec<(&str, Vec<&OptionRow>)> = Vec::new();
    for row in rows {
        match groups.iter_mut().find(|(heading, _)| *heading == row.heading) {
            Some((_, rows)) => rows.push(row),
            None => groups.push((row.heading.as_str(), vec![row])),
        }
    }
    groups
}

impl CommandSection {
    fn new(command: &Command, parent: Option<&Command>) -> Self {
        let parent_name = parent.map(|parent| format!("titan {}", parent.get_name()));
        let full_name = format!("{} {}", parent_name.as_deref().unwrap_or("titan"), command.get_name());
        let is_inherited = |arg: &Arg| parent_name.is_some() && arg.is_global_set();
        let args = command.get_arguments();
        let args = args.filter(|arg| !arg.is_hide_set() && arg.get_id() != "help" && !is_inherited(arg));
        let rows = args.map(OptionRow::new).collect();
        Self { command: command.clone(), full_name, parent_name, rows }
    }

    fn about(&self) -> String {
        escape(&self.command.get_about().map(ToString::to_string).unwrap_or_default())
    }

    /// Renders the section as Markdown blocks. Options in `shared_options` are linked instead of listed.
    fn render_blocks(&self, shared_options: &[&OptionRow]) -> Vec<String> {
        let heading_prefix = if self.parent_name.is_some() { "###" } else { "##" };
        let about = self.command.get_long_about().map_or_else(|| self.about(), |about| escape(&about.to_string()));
        let usage = self.command.clone().render_usage().to_string();
        let mut blocks = vec![format!("{heading_prefix} {}", self.full_name), about, format_code_block(&usage)];
        for (heading, rows) in group_by_heading(self.rows.iter().filter(|row| !shared_options.contains(row))) {
            blocks.push(format_table(heading, rows.iter().map(|row| row.markdown.clone())));
        }
        let groups = group_by_heading(self.rows.iter().filter(|row| shared_options.contains(row)));
        let links: Vec<String> =
            groups.iter().map(|(heading, rows)| format_group_link(heading, rows, shared_options)).collect();
        if !links.is_empty() {
            blocks.push(format!("Shared options: {}.", links.join(", ")));
        }
        blocks.extend(
            self.parent_name.iter().map(|parent| format!("Also accepts all options of {}.", format_link(parent))),
        );
        if let Some(text) = self.command.get_after_long_help().or(self.command.get_after_help()) {
            blocks.extend(render_after_help(&text.to_string()));
        }
        blocks
    }
}

/// Links to a group of shared options, and names the options if the command accepts only part of the group.
fn format_group_link(heading: &str, rows: &[&OptionRow], shared_options: &[&OptionRow]) -> String {
    if rows.len() == shared_options.iter().filter(|row| row.heading == heading).count() {
        return format_link(heading);
    }
    let names: Vec<String> = rows.iter().map(|row| format!("`{}`", row.name)).collect();
    format!("{} ({})", format_link(heading), names.join(", "))
}

impl OptionRow {
    fn new(arg: &Arg) -> Self {
        let heading = arg.get_help_heading().unwrap_or(if arg.is_positional() { "Arguments" } else { "Options" });
        let name = arg.get_long().map_or_else(|| arg.to_string(), |long| format!("--{long}"));
        let short = match (arg.get_short(), arg.get_long()) {
            (Some(short), Some(_)) => format!("-{short}, "),
            _ => String::new(),
        };
        let markdown = format!("| {} | {} |", escape(&format!("`{short}{arg}`")), escape(&format_description(arg)));
        Self { heading: heading.to_owned(), name, markdown }
    }
}

/// Returns the help of an argument on one line, followed by its default, possible values and aliases.
fn format_description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let mut text = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut append_list = |label: &str, items: Vec<String>| {
        if !items.is_empty() {
            text += &format!(" [{label}: {}]", items.join(", "));
        }
    };
    let takes_values = arg.get_num_args().is_some_and(|range| range.takes_values());
    if takes_values && !arg.is_hide_default_value_set() {
        append_list(
            "default",
            arg.get_default_values().iter().map(|value| value.to_string_lossy().into_owned()).collect(),
        );
    }
    if takes_values && !arg.is_hide_possible_values_set() {
        let format_value = |value: &PossibleValue| match value.get_help() {
            Some(help) => format!("`{}` ({help})", value.get_name()),
            None => format!("`{}`", value.get_name()),
        };
        append_list(
            "possible values",
            arg.get_possible_values().iter().filter(|value| !value.is_hide_set()).map(format_value).collect(),
        );
    }
    append_list(
        "alias",
        arg.get_visible_aliases().unwrap_or_default().iter().map(|alias| format!("`--{alias}`")).collect(),
    );
    text
}

/// Converts a command's `after_help` text to Markdown. Indented lines become code blocks, and the rest becomes
/// paragraphs.
fn render_after_help(text: &str) -> Vec<String> {
    // Each block is paired with whether it is code.
    let mut blocks: Vec<(bool, String)> = Vec::new();
    for line in text.lines() {
        let (is_code, line) = line.strip_prefix("  ").map_or((false, line), |code| (true, code));
        match blocks.last_mut() {
            Some((was_code, block)) if *was_code == is_code || line.is_empty() => *block += &format!("\n{line}"),
            _ => blocks.push((is_code, line.to_owned())),
        }
    }
    blocks
        .iter()
        .map(|(is_code, block)| if *is_code { format_code_block(block) } else { escape(block.trim()) })
        .collect()
}

fn format_code_block(text: &str) -> String {
    format!("```text\n{}\n```", text.trim_end())
}

fn format_table(title: &str, rows: impl Iterator<Item = String>) -> String {
    rows.fold(format!("| {title} | Description |\n|---|---|"), |table, row| table + "\n" + &row)
}

fn format_link(heading: &str) -> String {
    format!("[{heading}](#{})", heading.to_lowercase().replace(' ', "-"))
}

/// Escapes Markdown syntax. Inside a code span only `|` is special, because it ends a table cell.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for character in text.chars() {
        is_code ^= character == '`';
        if character == '|' || (!is_code && matches!(character, '<' | '*' | '\\')) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[test]
fn committed_page_matches_help() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/cli.md");
    let page = render_page();
    // This is not an insta snapshot, because a snapshot file needs a header. The test still honors `INSTA_UPDATE`.
    if matches!(std::env::var("INSTA_UPDATE").as_deref(), Ok("always" | "1" | "force")) {
        fs::write(&path, &page).unwrap();
    }
    let committed_page = fs::read_to_string(&path).unwrap_or_default();
    let difference = committed_page.lines().zip(page.lines()).find(|(old_line, new_line)| old_line != new_line);
    assert!(
        committed_page == page,
        "docs/reference/cli.md is out of date; rerun this test with INSTA_UPDATE=always\nfirst difference: {difference:#?}"
    );
}

#[test]
fn page_lists_shared_options_once_and_omits_hidden_ones() {
    let page = render_page();
    assert_eq!(page.matches("| `--heartbeat <TIME>` |").count(), 1);
    assert!(page.contains("[Scheduling](#scheduling)") && page.contains("\n### Scheduling\n"));
    assert!(page.contains("\n### titan run mandelbrot\n"));
    assert!(!page.contains("## titan agent") && !page.contains("--will-cite"));
}

#[test]
fn no_table_lists_an_option_twice() {
    for table in render_page().split("\n\n").filter(|block| block.starts_with('|')) {
        let mut first_cells = std::collections::BTreeSet::new();
        for row in table.lines() {
            assert!(first_cells.insert(row.split(" | ").next()), "{row}");
        }
    }
}

#[test]
fn only_pipes_are_escaped_inside_code_spans() {
    assert_eq!(escape(r"a|b <c> *.log \n `<N|M> *`"), r"a\|b \<c> \*.log \\n `<N\|M> *`");
}

/// Splits the shell command at the start of `text` into its arguments. The command ends at an operator, a comment or
/// the two spaces that precede a description.
fn example_args(text: &str) -> Vec<String> {
    let mut args = vec![String::new()];
    let mut is_quoted = false;
    for c in text.chars() {
        let arg = args.last_mut().unwrap();
        match c {
            '\'' => is_quoted = !is_quoted,
            _ if is_quoted => arg.push(c),
            ' ' if !arg.is_empty() => args.push(String::new()),
            ' ' | '|' | '>' | ')' | '#' => break,
            _ => arg.push(c),
        }
    }
    args.retain(|arg| !arg.is_empty());
    args
}

#[test]
fn examples_in_help_are_valid_command_lines() {
    let mut commands = vec![Cli::command()];
    let mut example_count = 0;
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        let texts = command.get_after_help().into_iter().chain(command.get_after_long_help());
        let text: String = texts.map(|text| format!("{text}\n")).collect();
        // Join continued lines. Examples are indented, unlike the text that mentions a command.
        let text = text.split("\\\n").map(str::trim_start).collect::<String>();
        for line in text.lines().filter(|line| line.starts_with(' ')) {
            let starts_command = |offset: usize| {
                let before = line[..offset].trim_end();
                before.is_empty() || before.ends_with(['|', '('])
            };
            for (offset, _) in line.match_indices("titan ").filter(|(offset, _)| starts_command(*offset)) {
                // Clap also reports `--help` as an error, which it prints on stdout. Some options read a file during
                // parsing, and the files in the examples do not exist.
                let is_mistake = |error: &clap::Error| error.use_stderr() && !error.to_string().contains("cannot read");
                let error = Cli::try_parse_from(example_args(&line[offset..])).err().filter(is_mistake);
                assert_eq!(error.map(|error| error.to_string()), None, "{line}");
                example_count += 1;
            }
        }
    }
    assert!(example_count > 80, "found only {example_count} examples");
}
