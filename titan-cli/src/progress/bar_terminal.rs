//! Keeps the progress bars intact when the terminal echoes a key, such as `^C`.
//!
//! indicatif redraws relative to the cursor. It leaves the cursor at the end of a full line, where an echo would start a
//! line that it does not know of. [`BarTerminal`] leaves the cursor on an empty line below the bars instead.

use std::io;
use std::sync::Mutex;

use indicatif::TermLike;
use titan_platform::sync::lock;

/// The terminal that indicatif draws on. Each redraw ends with a flush.
#[derive(Debug)]
pub(super) struct BarTerminal<T> {
    inner: T,
    cursor: Mutex<CursorPosition>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CursorPosition {
    /// No bars are shown. An echo or other output may have left the cursor in the middle of a line.
    AfterOtherOutput,
    BelowBars,
    /// The current redraw has returned to the bars, and has written no text yet.
    InOldBars,
    InNewBars,
}

impl<T: TermLike> BarTerminal<T> {
    pub(super) fn new(inner: T) -> Self {
        Self { inner, cursor: Mutex::new(CursorPosition::AfterOtherOutput) }
    }

    /// Erases any echo and returns to the last bar, unless the current redraw has done so.
    fn return_to_bars(&self) -> io::Result<()> {
        let mut cursor = lock(&self.cursor);
        if *cursor == CursorPosition::BelowBars {
            *cursor = CursorPosition::InOldBars;
            self.inner.clear_line()?;
            self.inner.move_cursor_up(1)?;
        }
        Ok(())
    }

    fn prepare_for_text(&self) -> io::Result<()> {
        self.return_to_bars()?;
        let previous_position = std::mem::replace(&mut *lock(&self.cursor), CursorPosition::InNewBars);
        if previous_position == CursorPosition::AfterOtherOutput {
            // A line's worth of spaces wraps to a new line only if the current line is not empty.
            self.inner.write_str(&" ".repeat(self.width().into()))?;
            self.inner.write_str("\r")?;
        }
        Ok(())
    }
}

impl<T: TermLike> TermLike for BarTerminal<T> {
    fn width(&self) -> u16 {
        self.inner.width()
    }

    /// Excludes the cursor's line.
    fn height(&self) -> u16 {
        self.inner.height().saturating_sub(1).max(1)
    }

    fn move_cursor_up(&self, lines: usize) -> io::Result<()> {
        self.return_to_bars()?;
        self.inner.move_cursor_up(lines)
    }

    fn move_cursor_down(&self, lines: usize) -> io::Result<()> {
        self.return_to_bars()?;
        self.inner.move_cursor_down(lines)
    }

    fn move_cursor_right(&self, columns: usize) -> io::Result<()> {
        self.return_to_bars()?;
        self.inner.move_cursor_right(columns)
    }

    fn move_cursor_left(&self, columns: usize) -> io::Result<()> {
        self.return_to_bars()?;
        self.inner.move_cursor_left(columns)
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.prepare_for_text()?;
        self.inner.write_line(text)
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        self.prepare_for_text()?;
        self.inner.write_str(text)
    }

    fn clear_line(&self) -> io::Result<()> {
        self.return_to_bars()?;
        self.inner.clear_line()
    }

    fn flush(&self) -> io::Result<()> {
        let mut cursor = lock(&self.cursor);
        match *cursor {
            CursorPosition::InNewBars => {
                *cursor = CursorPosition::BelowBars;
                self.inner.write_str("\r\n")?;
            }
            CursorPosition::InOldBars => *cursor = CursorPosition::AfterOtherOutput,
            CursorPosition::AfterOtherOutput | CursorPosition::BelowBars => {}
        }
        self.inner.flush()
    }
}
