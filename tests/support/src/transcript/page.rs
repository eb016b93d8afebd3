//! Parses a Markdown page into the steps that a reader would take.

/// Ends a command that must fail, followed by the exit code.
const EXIT_CODE_COMMENT: &str = "# exits with code ";

/// One step of a page.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A command of a `console` block.
    Command(ShownCommand),
    /// A code block with a `title`, which names the file.
    File { path: String, contents: String },
    /// The command of a `<!-- test: … -->` comment.
    Hidden(String),
}

/// A command and the output that the page shows for it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ShownCommand {
    pub(super) text: String,
    pub(super) output: Vec<String>,
    pub(super) tolerance: Tolerance,
}

/// The differences that a `console` block allows, in addition to those that are always masked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tolerance {
    pub(super) any_order: bool,
    pub(super) any_numbers: bool,
}

impl ShownCommand {
    /// Returns the exit code that the command's comment states.
    pub(super) fn stated_exit_code(&self) -> Option<i32> {
        let (_, code) = self.text.rsplit_once(EXIT_CODE_COMMENT)?;
        Some(code.parse().expect("an exit code is a number"))
    }
}

/// Returns each step with its line number.
pub(super) fn parse_steps(markdown: &str) -> Vec<(usize, Step)> {
    let mut steps = Vec::new();
    let mut lines = (1..).zip(markdown.lines());
    while let Some((line_number, line)) = lines.next() {
        let text = line.trim_start();
        if let Some(comment) = text.strip_prefix("<!-- test: ") {
            let command = comment.strip_suffix(" -->");
            let command = command.unwrap_or_else(|| panic!("line {line_number}: the comment must end on its line"));
            steps.push((line_number, Step::Hidden(command.to_owned())));
        } else if let Some(info) = text.strip_prefix("```") {
            // A block inside a list item is indented like its fence.
            let indent = &line[..line.len() - text.len()];
            let body = lines.by_ref().take_while(|(_, line)| line.trim() != "```");
            let body = body.map(|(number, line)| (number, line.trim_prefix(indent)));
            let body: Vec<(usize, &str)> = body.collect();
            if let Some((_, title)) = info.split_once(" title=") {
                let contents = body.iter().flat_map(|(_, line)| [line, "\n"]).collect();
                steps.push((line_number, Step::File { path: title.trim_matches('"').to_owned(), contents }));
            } else if let Some(attributes) = info.strip_prefix("console") {
                let commands = parse_commands(&body, parse_tolerance(attributes));
                steps.extend(commands.into_iter().map(|(number, command)| (number, Step::Command(command))));
            }
        }
    }
    steps
}

fn parse_tolerance(attributes: &str) -> Tolerance {
    let mut tolerance = Tolerance::default();
    for attribute in attributes.split_whitespace() {
        match attribute {
            "unordered" => tolerance.any_order = true,
            "varies" => tolerance.any_numbers = true,
            _ => panic!("unknown attribute '{attribute}' of a console block"),
        }
    }
    tolerance
}

fn parse_commands(body: &[(usize, &str)], tolerance: Tolerance) -> Vec<(usize, ShownCommand)> {
    let mut commands: Vec<(usize, ShownCommand)> = Vec::new();
    for &(line_number, line) in body {
        match (commands.last_mut(), line.strip_prefix("$ ")) {
            (Some((_, command)), _) if command.text.ends_with('\\') => command.text.extend(["\n", line]),
            (_, Some(text)) => {
                commands.push((line_number, ShownCommand { text: text.to_owned(), output: Vec::new(), tolerance }));
            }
            (Some((_, command)), None) => command.output.push(line.to_owned()),
            (None, None) => panic!("line {line_number}: a console block must start with a command"),
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_yields_files_hidden_steps_and_commands_but_no_other_blocks() {
        let page = "```toml title=\"a.toml\"\nx = 1\n```\n<!-- test: touch b -->\n```sh\n$ not run\n```\n\
                    - item\n  ```console unordered\n  $ ls \\\n    c  # exits with code 2\n  no c\n  ```\n";
        let command = ShownCommand {
            text: "ls \\\n  c  # exits with code 2".to_owned(),
            output: vec!["no c".to_owned()],
            tolerance: Tolerance { any_order: true, any_numbers: false },
        };
        assert_eq!(command.stated_exit_code(), Some(2));
        let file = Step::File { path: "a.toml".to_owned(), contents: "x = 1\n".to_owned() };
        let hidden = Step::Hidden("touch b".to_owned());
        assert_eq!(parse_steps(page), [(1, file), (4, hidden), (10, Step::Command(command))]);
    }
}
