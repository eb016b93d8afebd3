//! Progress bars for a terminal: one bar for the batch, and one line for each job and host that fits.
//!
//! For a kernel, a live preview of the image may appear above the bars. The image arrives in rectangular *patches*.
//! Every line, even one that is only text, is an indicatif [`ProgressBar`].

use std::time::{Duration, Instant};

use console::{Style, Term};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use kernels::PreviewPatch;
use kernels::raster::Size;
use titan_config::text::{display_width, pad_to_width, printable, truncate_to_width};
use titan_store::job_progress::{JobProgress, JobState};

use super::bar_terminal::BarTerminal;
use super::preview::{PreviewArea, PreviewCanvas};
use super::renderer::{HostSnapshot, ProgressSnapshot, Renderer};
use crate::stdio::print_stderr;

/// Delay before the bars are first drawn, so that short batches show none.
const FIRST_DRAW_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of redraws per second.
const REFRESH_RATE_HZ: u8 = 10;
/// Terminal lines that are reserved for output other than the preview and the host lines.
const RESERVED_LINES: usize = 6;
/// Maximum width of the name of the batch, and of a host.
const MAX_NAME_COLUMNS: usize = 24;
const MAX_BAR_COLUMNS: u16 = 30;
const MIN_TERMINAL_LINES: u16 = 4;
const JOB_BAR_COLUMNS: u64 = 10;
/// The jobs have no bars if their names leave less than this, because the bars would displace their counts.
const MIN_COLUMNS_BESIDE_JOB_NAME: usize = 70;

pub(crate) struct BarRenderer {
    multi_progress: MultiProgress,
    total_bar: ProgressBar,
    /// The lines of the jobs and the hosts.
    lines: Vec<ProgressBar>,
    /// Maximum number of these lines that fit in the terminal.
    max_lines: usize,
    column_count: usize,
    /// The preview image and the lines that show it above the bars. `None` until the first patch arrives.
    preview: Option<(PreviewCanvas, Vec<ProgressBar>)>,
    preview_area: Option<PreviewArea>,
    started_at: Instant,
    has_drawn: bool,
    /// Whether the bars were erased for other output, and have not been drawn since.
    is_erased: bool,
    is_finished: bool,
}

impl BarRenderer {
    pub(crate) fn new(title: &str, preview_area: Option<PreviewArea>) -> Self {
        Self { preview_area, ..Self::with_target(stderr_target(), Term::stderr().size(), title) }
    }

    fn with_target(target: ProgressDrawTarget, (line_count, column_count): (u16, u16), title: &str) -> Self {
        let multi_progress = MultiProgress::with_draw_target(target);
        // Leave most of a narrow terminal to the status line.
        let bar_columns = (column_count / 4).min(MAX_BAR_COLUMNS);
        let template = format!("{{prefix}} {{bar:{bar_columns}.cyan/blue}} {{wide_msg}}");
        let style = ProgressStyle::with_template(&template).expect("the template is valid");
        let total_bar = ProgressBar::hidden().with_style(style.progress_chars("━╸─")).with_prefix(format_name(title));
        Self {
            multi_progress,
            total_bar,
            lines: Vec::new(),
            // Reserve one line for the total bar and one for the cursor.
            max_lines: usize::from(line_count.max(MIN_TERMINAL_LINES) - 2),
            column_count: column_count.into(),
            preview: None,
            preview_area: None,
            started_at: Instant::now(),
            has_drawn: false,
            is_erased: false,
            is_finished: false,
        }
    }

    /// Returns `true` if the bars are in use on the terminal, even if they are erased for a moment.
    fn is_visible(&self) -> bool {
        self.has_drawn && !self.is_finished && !self.multi_progress.is_hidden()
    }

    /// Draws the bars at once if they were erased. indicatif could otherwise skip the redraw to limit its rate.
    fn restore(&mut self) {
        if std::mem::take(&mut self.is_erased) {
            self.total_bar.force_draw();
        }
    }

    fn start_drawing(&mut self) {
        self.has_drawn = true;
        for line in self.preview.iter_mut().flat_map(|(_, preview_lines)| preview_lines) {
            *line = self.multi_progress.add(line.clone());
            // indicatif draws a line only when it is updated, and the next patch may not arrive for a long time.
            line.tick();
        }
        self.total_bar = self.multi_progress.add(self.total_bar.clone());
    }

    fn set_lines(&mut self, texts: Vec<String>) {
        // Hosts may be added while the batch runs.
        while self.lines.len() < texts.len() {
            let style = ProgressStyle::with_template("{wide_msg}").expect("the template is valid");
            self.lines.push(self.multi_progress.add(ProgressBar::hidden().with_style(style)));
        }
        for (line, text) in self.lines.iter().zip(texts.into_iter().chain(std::iter::repeat(String::new()))) {
            line.set_message(text);
        }
    }
}

impl Renderer for BarRenderer {
    fn print_line(&mut self, line: &str) {
        // Make indicatif clear the bars instead of overwriting them, so that no remnants appear beside the new line.
        self.multi_progress.set_move_cursor(false);
        if !self.is_visible() || self.multi_progress.println(line).is_err() {
            print_stderr(line);
        }
        self.restore();
    }

    fn show_preview(&mut self, patch: &PreviewPatch) {
        let Some(area) = self.preview_area else { return };
        let is_first_patch = self.preview.is_none();
        let (canvas, preview_lines) = self.preview.get_or_insert_with(|| {
            let canvas = PreviewCanvas::new(area, Size::new(patch.preview_size.0, patch.preview_size.1));
            let style = ProgressStyle::with_template("{msg}").expect("the template is valid");
            let lines = (0..canvas.render_lines().count()).map(|_| ProgressBar::hidden().with_style(style.clone()));
            let lines = lines.collect();
            (canvas, lines)
        });
        canvas.add_patch(patch);
        if is_first_patch && self.has_drawn {
            for (index, line) in preview_lines.iter_mut().enumerate() {
                *line = self.multi_progress.insert(index, line.clone());
            }
        }
        for (line, text) in preview_lines.iter().zip(canvas.render_lines()) {
            line.set_message(text);
        }
    }

    fn erase(&mut self) {
        self.multi_progress.set_move_cursor(false);
        if self.is_visible() {
            // Avoid `MultiProgress::suspend`, which panics if the terminal has been closed.
            let _ = self.multi_progress.clear();
            self.is_erased = true;
        }
    }

    fn set_hidden(&mut self, is_hidden: bool) {
        self.erase();
        let target = if is_hidden { ProgressDrawTarget::hidden() } else { stderr_target() };
        self.multi_progress.set_draw_target(target);
    }

    fn tick(&mut self, snapshot: &ProgressSnapshot) {
        if self.is_finished || self.started_at.elapsed() < FIRST_DRAW_DELAY {
            return;
        }
        if !self.has_drawn {
            self.start_drawing();
        }
        // Clearing the preview before each redraw would flicker. The lines are padded, so overwriting them is enough.
        self.multi_progress.set_move_cursor(self.preview.is_some());
        let ProgressSnapshot { status_line, counts, jobs, hosts } = snapshot;
        if counts.is_growing {
            self.total_bar.unset_length();
        } else {
            self.total_bar.set_length(counts.total);
        }
        self.total_bar.set_position(counts.completed + counts.failed);
        self.total_bar.set_message(status_line.clone());
        // The hosts can claim half of the lines, and get any that the jobs leave.
        let max_job_lines = self.max_lines - hosts.len().min(self.max_lines.div_ceil(2));
        let name_width = jobs.listed.iter().map(|job| display_width(&job.name)).max().unwrap_or(0);
        let has_bars = name_width + MIN_COLUMNS_BESIDE_JOB_NAME <= self.column_count;
        let mut lines =
            jobs.lines_with(max_job_lines, &|job| if has_bars { format_job_bar(job) } else { String::new() });
        lines.extend(format_host_lines(hosts, self.max_lines - lines.len()));
        self.set_lines(lines);
        self.restore();
    }

    fn finish(&mut self) {
        self.multi_progress.set_move_cursor(false);
        let preview = self.preview.take();
        let preview_lines = preview.iter().flat_map(|(_, preview_lines)| preview_lines);
        for bar in self.lines.iter().chain([&self.total_bar]).chain(preview_lines) {
            bar.finish_and_clear();
        }
        let _ = self.multi_progress.clear();
        self.is_finished = true;
        // If the image is complete, print it permanently, so that it stays on the terminal after the bars are removed.
        if self.has_drawn
            && let Some(image) = preview.and_then(|(canvas, _)| canvas.render_final())
        {
            print_stderr(&image);
        }
    }
}

/// Returns the target that draws on stderr, or a hidden one if that cannot show bars.
fn stderr_target() -> ProgressDrawTarget {
    if ProgressDrawTarget::stderr().is_hidden() {
        return ProgressDrawTarget::hidden();
    }
    // The buffer makes each redraw a single write, which an echo does not split.
    ProgressDrawTarget::term_like_with_hz(Box::new(BarTerminal::new(Term::buffered_stderr())), REFRESH_RATE_HZ)
}

fn format_name(name: &str) -> String {
    truncate_to_width(&printable(name), MAX_NAME_COLUMNS)
}

/// Draws the fraction of a job's tasks that have completed or failed, in the color of its state.
fn format_job_bar(job: &JobProgress) -> String {
    let style = Style::new().for_stderr();
    let finished_style = match job.state() {
        _ if job.counts.failed > 0 => style.clone().red(),
        JobState::Done => style.clone().green(),
        JobState::Reused | JobState::Cancelled => style.clone().dim(),
        JobState::Running | JobState::Waiting | JobState::Failed => style.clone().cyan(),
    };
    let finished_count = job.counts.completed + job.counts.failed;
    // A job without tasks has finished.
    let finished_columns = (JOB_BAR_COLUMNS * finished_count).checked_div(job.counts.total).unwrap_or(JOB_BAR_COLUMNS);
    let finished = "━".repeat(finished_columns as usize);
    let rest = "─".repeat(JOB_BAR_COLUMNS.saturating_sub(finished_columns) as usize);
    format!("{}{}  ", finished_style.apply_to(finished), style.blue().apply_to(rest))
}

/// Returns a line for each host. The hosts that do not fit share the last one.
fn format_host_lines(hosts: &[HostSnapshot], max_lines: usize) -> Vec<String> {
    let (listed, folded) = hosts.split_at(if hosts.len() > max_lines { max_lines - 1 } else { hosts.len() });
    let name_width = listed.iter().map(|host| display_width(&format_name(&host.name))).max().unwrap_or(0);
    let mut lines: Vec<String> = listed.iter().map(|host| format_host_line(host, name_width)).collect();
    if !folded.is_empty() {
        lines.push(format_overflow_line(folded));
    }
    lines
}

fn format_host_line(host: &HostSnapshot, name_width: usize) -> String {
    let name = pad_to_width(&format_name(&host.name), name_width);
    let mut line = format!(
        "  {name}  {:12} {:3} running  {:5} done",
        host.status.name(),
        host.running_count,
        host.completed_count
    );
    if let Some(reason) = &host.problem {
        line.push_str("  ");
        line.push_str(&printable(reason));
    }
    line
}

fn format_overflow_line(hosts: &[HostSnapshot]) -> String {
    let running: u64 = hosts.iter().map(|host| host.running_count).sum();
    let completed: u64 = hosts.iter().map(|host| host.completed_count).sum();
    format!("  and {} more hosts  {running} running  {completed} done", hosts.len())
}

/// Returns the terminal area that remains for a preview above the bars, or `None` if no preview can be shown.
pub(super) fn available_preview_area(host_count: usize) -> Option<PreviewArea> {
    let size = rustix::termios::tcgetwinsize(std::io::stderr()).ok()?;
    let available_lines = usize::from(size.ws_row).checked_sub(host_count + RESERVED_LINES)?;
    PreviewArea::detect(size.ws_col.into(), available_lines as u32, |name| std::env::var(name).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use indicatif::{InMemoryTerm, TermLike};
    use titan_manager::TaskCounts;
    use titan_store::job_progress::JobList;

    use super::*;
    use crate::progress::status_line::format_status_line;
    use titan_engine::tally::BatchTally;

    const TERMINAL_COLUMNS: u16 = 80;

    fn render(job_count: u32, host_count: usize, terminal_line_count: u16) -> String {
        let term = InMemoryTerm::new(terminal_line_count, TERMINAL_COLUMNS);
        let _renderer = draw_bars(&term, job_count, host_count);
        term.contents()
    }

    fn draw_bars(term: &InMemoryTerm, job_count: u32, host_count: usize) -> BarRenderer {
        let tally = BatchTally::new((0..host_count).map(|index| format!("host{index}")));
        let terminal = Box::new(BarTerminal::new(term.clone()));
        let target = ProgressDrawTarget::term_like_with_hz(terminal, /* refresh_rate */ u8::MAX);
        let mut renderer = BarRenderer::with_target(target, (term.height(), term.width()), "mandelbrot");
        renderer.started_at = Instant::now().checked_sub(FIRST_DRAW_DELAY).unwrap();
        let counts = TaskCounts { total: 16, completed: 4, running: 2, ..TaskCounts::default() };
        let hosts = tally.hosts.iter().map(|host| HostSnapshot { name: host.name.clone(), ..HostSnapshot::default() });
        let job = |job| JobProgress { job, name: format!("job{job}"), counts, ..JobProgress::default() };
        let jobs =
            JobList { listed: (0..job_count).map(job).collect(), is_pipeline: job_count > 1, ..JobList::default() };
        let snapshot =
            ProgressSnapshot { status_line: format_status_line(&tally, &counts), counts, jobs, hosts: hosts.collect() };
        for _ in 0..3 {
            renderer.tick(&snapshot);
            renderer.total_bar.force_draw();
        }
        renderer
    }

    #[test]
    fn echo_leaves_no_bars_and_keeps_task_output_whenever_it_occurs() {
        for (is_erased, expected) in [(false, "one"), (true, "one\ntwo\n^C")] {
            for redraw_count in 0..3 {
                let term = InMemoryTerm::new(24, TERMINAL_COLUMNS);
                term.write_line("one").unwrap();
                let mut renderer = draw_bars(&term, /* job_count */ 1, /* host_count */ 2);
                if is_erased {
                    renderer.erase();
                    term.write_line("two").unwrap();
                }
                term.write_str("^C").unwrap();
                for _ in 0..redraw_count {
                    renderer.total_bar.force_draw();
                }
                renderer.erase();
                assert_eq!(term.contents(), expected, "erased: {is_erased}, redraws: {redraw_count}");
            }
        }
    }

    #[test]
    fn draws_total_bar_and_one_line_per_host() {
        let host_count = 2;
        let terminal_line_count = 24;
        let screen = render(/* job_count */ 1, host_count, terminal_line_count);
        assert_eq!(screen.lines().count(), 3, "{screen}");
        assert!(screen.starts_with("mandelbrot ━") && screen.contains("4/16"), "{screen}");
        assert!(screen.contains("  host1  starting       0 running      0 done"), "{screen}");
    }

    #[test]
    fn jobs_and_hosts_share_a_terminal_of_any_height() {
        let screen = render(/* job_count */ 2, /* host_count */ 1, 24);
        assert_eq!(screen.lines().nth(2), Some("  job1  ━━────────  4/16 done, 2 running, 10 waiting"), "{screen}");
        for terminal_line_count in 4..30 {
            let screen = render(/* job_count */ 40, /* host_count */ 40, terminal_line_count);
            assert_eq!(screen.lines().count(), usize::from(terminal_line_count) - 1, "{screen}");
            assert!(screen.contains(" more jobs ") && screen.contains(" more hosts "), "{screen}");
        }
    }

    #[test]
    fn hosts_that_do_not_fit_share_one_line() {
        let host_count = 50;
        let terminal_line_count = 10;
        let screen = render(/* job_count */ 1, host_count, terminal_line_count);
        assert!(screen.lines().count() <= 9, "{screen}");
        assert!(screen.contains("and 43 more hosts"), "{screen}");
    }
}
