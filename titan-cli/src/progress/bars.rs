//! Progress on a terminal: one line for the whole and one for each host, as far as they fit. Owned and drawn by one
//! thread.

use std::io::Write;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use kernels::Piece;
use kernels::picture::Size;
use titan_config::text::{columns, printable};
use titan_engine::tally::HostTally;

use super::canvas::{Canvas, Room};
use super::screen::{Screen, View};
use crate::tell::to_stderr;

/// Time before the first bar is drawn: short batches show no bars.
const PATIENCE: Duration = Duration::from_millis(500);
/// Most draws in a second.
const RATE_HZ: u8 = 10;
/// Lines that are left for other things beside a small picture and the lines of hosts.
const BESIDE_PICTURE: usize = 6;
/// Widest column for names of hosts.
const MAX_NAME_COLUMNS: usize = 24;

pub(crate) struct Bars {
    all: MultiProgress,
    whole: ProgressBar,
    hosts: Vec<ProgressBar>,
    /// Number of host lines for which the terminal has room.
    max_hosts: usize,
    /// Lines of a small picture above the bars, as soon as there is one.
    picture: Option<(Canvas, Vec<ProgressBar>)>,
    room: Option<Room>,
    begun: Instant,
    drawn: bool,
    cleared: bool,
}

impl Bars {
    pub(crate) fn new(title: &str, hosts: usize, room: Option<Room>) -> Self {
        Self { room, ..Self::on(ProgressDrawTarget::stderr_with_hz(RATE_HZ), terminal_lines(), title, hosts) }
    }

    fn on(target: ProgressDrawTarget, lines: usize, title: &str, hosts: usize) -> Self {
        let all = MultiProgress::with_draw_target(target);
        let template = format!("{title} {{bar:30.cyan/blue}} {{wide_msg}}");
        let style = ProgressStyle::with_template(&template).expect("the template is fixed");
        let whole = ProgressBar::hidden().with_style(style.progress_chars("━╸─"));
        let line = ProgressStyle::with_template("{wide_msg}").expect("the template is fixed");
        // Two lines are needed: one for the whole, and one that is left free for the cursor.
        let room = lines.saturating_sub(2).max(1);
        let shown = if hosts > room { room - 1 } else { hosts };
        let more = usize::from(shown < hosts);
        let hosts = (0..shown + more).map(|_| ProgressBar::hidden().with_style(line.clone())).collect();
        Self {
            all,
            whole,
            hosts,
            max_hosts: room,
            picture: None,
            room: None,
            begun: Instant::now(),
            drawn: false,
            cleared: false,
        }
    }

    /// True if bars are on the terminal now.
    fn has_bars(&self) -> bool {
        self.drawn && !self.cleared && !self.all.is_hidden()
    }

    fn draw_first(&mut self) {
        self.drawn = true;
        for line in self.picture.iter_mut().flat_map(|(_, lines)| lines) {
            *line = self.all.add(line.clone());
            // A line is drawn only when it is updated, and the next tile may take long.
            line.tick();
        }
        self.whole = self.all.add(self.whole.clone());
        for bar in &mut self.hosts {
            *bar = self.all.add(bar.clone());
        }
    }
}

impl Screen for Bars {
    fn say(&mut self, line: &str) {
        self.all.set_move_cursor(false);
        if !self.has_bars() || self.all.println(line).is_err() {
            to_stderr(line);
        }
    }

    fn show(&mut self, piece: &Piece) {
        let Some(room) = self.room else { return };
        let is_first = self.picture.is_none();
        let (canvas, lines) = self.picture.get_or_insert_with(|| {
            let canvas = Canvas::new(room, Size::new(piece.whole.0, piece.whole.1));
            let style = ProgressStyle::with_template("{msg}").expect("the template is fixed");
            let lines = (0..canvas.lines().count()).map(|_| ProgressBar::hidden().with_style(style.clone()));
            let lines = lines.collect();
            (canvas, lines)
        });
        canvas.add(piece);
        if is_first && self.drawn {
            for (place, line) in lines.iter_mut().enumerate() {
                *line = self.all.insert(place, line.clone());
            }
        }
        lines.iter().zip(canvas.lines()).for_each(|(line, text)| line.set_message(text));
    }

    fn interrupted(&mut self) {
        if self.drawn {
            // The bars' last line is filled to its end, so the terminal's own ^C stands on a line that the bars know
            // nothing of: take it away.
            let _ = write!(std::io::stderr(), "\r\x1b[K\x1b[A");
        }
    }

    fn make_room(&mut self) {
        self.all.set_move_cursor(false);
        if self.has_bars() {
            // `suspend` isn't used: it panics when the terminal is gone.
            let _ = self.all.clear();
        }
    }

    fn set_hidden(&mut self, is_hidden: bool) {
        self.make_room();
        let target = if is_hidden { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(RATE_HZ) };
        self.all.set_draw_target(target);
    }

    fn tick(&mut self, view: &View) {
        if self.cleared || self.begun.elapsed() < PATIENCE {
            return;
        }
        if !self.drawn {
            self.draw_first();
        }
        // Lines that are filled to their ends needn't be cleared before they are drawn again, which flickers.
        self.all.set_move_cursor(self.picture.is_some());
        let View { whereabouts, counts, hosts } = view;
        match counts.is_growing {
            true => self.whole.unset_length(),
            false => self.whole.set_length(counts.total),
        }
        self.whole.set_position(counts.completed + counts.failed);
        self.whole.set_message(whereabouts.clone());
        let width = hosts.iter().map(|host| columns(&printable(&host.name))).max().unwrap_or(0);
        // Hosts may be added while the batch runs.
        while let Some(last) = self.hosts.last().filter(|_| self.hosts.len() < hosts.len().min(self.max_hosts)) {
            self.hosts.push(self.all.add(ProgressBar::hidden().with_style(last.style())));
        }
        let cut = hosts.len() > self.hosts.len();
        for (number, bar) in self.hosts.iter().enumerate() {
            let is_last = number + 1 == self.hosts.len();
            bar.set_message(match cut && is_last {
                true => rest_line(&hosts[number..]),
                false => host_line(&hosts[number], width.min(MAX_NAME_COLUMNS)),
            });
        }
    }

    fn clear(&mut self) {
        self.all.set_move_cursor(false);
        let picture = self.picture.take();
        let lines = picture.iter().flat_map(|(_, lines)| lines);
        for bar in self.hosts.iter().chain([&self.whole]).chain(lines) {
            bar.finish_and_clear();
        }
        let _ = self.all.clear();
        self.cleared = true;
        // A picture that is complete stays.
        if let Some(whole) = picture.filter(|_| self.drawn).and_then(|(canvas, _)| canvas.whole()) {
            to_stderr(&whole);
        }
    }
}

fn host_line(host: &HostTally, width: usize) -> String {
    let name: String = printable(&host.name).chars().take(MAX_NAME_COLUMNS).collect();
    let mut line =
        format!("  {name:width$}  {:12} {:3} running  {:5} done", host.display_word(), host.running, host.done);
    if let (Some((reason, _)), false) = (&host.trouble, host.is_well()) {
        line.push_str("  ");
        line.push_str(&printable(reason));
    }
    line
}

fn rest_line(hosts: &[HostTally]) -> String {
    let running: u64 = hosts.iter().map(|host| host.running).sum();
    let done: u64 = hosts.iter().map(|host| host.done).sum();
    format!("  and {} more hosts  {running} running  {done} done", hosts.len())
}

/// Returns the room for a small picture above the bars for so many hosts.
pub(super) fn room_for_picture(hosts: usize) -> Option<Room> {
    let size = rustix::termios::tcgetwinsize(std::io::stderr()).ok()?;
    let lines = usize::from(size.ws_row).checked_sub(hosts + BESIDE_PICTURE)?;
    Room::in_terminal(size.ws_col.into(), lines as u32, |name| std::env::var(name).unwrap_or_default())
}

/// Returns the number of lines of the terminal; a screenful if it doesn't tell.
fn terminal_lines() -> usize {
    rustix::termios::tcgetwinsize(std::io::stderr()).map_or(24, |size| usize::from(size.ws_row.max(4)))
}

#[cfg(test)]
mod tests {
    use indicatif::InMemoryTerm;
    use titan_manager::Counts;

    use super::*;
    use crate::progress::whereabouts;
    use titan_engine::tally::Tally;

    fn shown(hosts: usize, lines: u16) -> String {
        let term = InMemoryTerm::new(lines, 70);
        let tally = Tally::new((0..hosts).map(|number| format!("host{number}")));
        let target = ProgressDrawTarget::term_like_with_hz(Box::new(term.clone()), 255);
        let mut bars = Bars::on(target, usize::from(lines), "mandelbrot", hosts);
        bars.begun = Instant::now().checked_sub(PATIENCE).unwrap();
        let counts = Counts { total: 16, completed: 4, running: 2, ..Counts::default() };
        let view = View { whereabouts: whereabouts(&tally, &counts), counts, hosts: tally.hosts };
        for _ in 0..3 {
            bars.tick(&view);
            bars.whole.tick();
        }
        term.contents()
    }

    #[test]
    fn there_is_one_line_for_the_whole_and_one_for_each_host() {
        let screen = shown(2, 24);
        assert_eq!(screen.lines().count(), 3, "{screen}");
        assert!(screen.starts_with("mandelbrot ━") && screen.contains("4/16"), "{screen}");
        assert!(screen.contains("  host1  starting       0 running      0 done"), "{screen}");
    }

    #[test]
    fn hosts_beyond_the_terminals_height_share_a_line() {
        let screen = shown(50, 10);
        assert!(screen.lines().count() <= 9, "{screen}");
        assert!(screen.contains("and 43 more hosts"), "{screen}");
    }
}
