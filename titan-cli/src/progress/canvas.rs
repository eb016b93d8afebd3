//! A small picture on the terminal. While it comes it is made of characters, of which each shows two pixels, one above the other. In the end
//! it is a true picture, if the terminal has those.

use std::fmt::Write as _;

use image::{Rgba, RgbaImage, imageops};
use kernels::Piece;
use kernels::picture::Size;

use super::graphics::Protocol;

/// Fewest lines of a picture.
const LEAST_LINES: u32 = 6;
/// Pixels of a true picture, across and down, for each that a character shows.
const FINE: u32 = 8;

/// Room for a picture.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    columns: u32,
    lines: u32,
    protocol: Option<Protocol>,
}

impl Room {
    /// Returns the room in a terminal of that size where these variables are set. None: it is too small, or has no colours.
    pub(super) fn in_terminal(columns: u32, lines: u32, variable: impl Fn(&str) -> String) -> Option<Self> {
        let protocol = Protocol::of(&variable);
        let has_colours = protocol.is_some() || ["truecolor", "24bit"].contains(&&variable("COLORTERM")[..]);
        let is_wanted = has_colours && variable("NO_COLOR").is_empty() && lines >= LEAST_LINES && columns > 0;
        is_wanted.then_some(Self { columns, lines, protocol })
    }

    /// Returns the most pixels that are shown, across and down.
    pub(crate) fn pixels(&self) -> (u32, u32) {
        let fine = self.fine();
        (self.columns * fine, self.lines * 2 * fine)
    }

    fn fine(&self) -> u32 {
        if self.protocol.is_some() { FINE } else { 1 }
    }
}

/// Parts of a picture, as far as they have come.
#[derive(Debug)]
pub(super) struct Canvas {
    room: Room,
    /// Pixels that have not arrived are transparent.
    image: RgbaImage,
}

impl Canvas {
    pub(super) fn new(room: Room, size: Size) -> Self {
        Self { room, image: RgbaImage::new(size.width, size.height) }
    }

    pub(super) fn add(&mut self, Piece { at, size, rgb, .. }: &Piece) {
        let rgba = rgb.as_chunks().0.iter().flat_map(|[red, green, blue]| [*red, *green, *blue, u8::MAX]).collect();
        if let Some(piece) = RgbaImage::from_raw(size.0, size.1, rgba) {
            imageops::replace(&mut self.image, &piece, at.0.into(), at.1.into());
        }
    }

    /// Returns the text that shows the picture for good. None: parts are missing.
    pub(super) fn whole(&self) -> Option<String> {
        let rgb = self.image.pixels().map(opaque).collect::<Option<Vec<_>>>()?.concat();
        let columns = self.image.width().div_ceil(self.room.fine()) as usize;
        Some(match self.room.protocol {
            Some(protocol) => protocol.show(&rgb, Size::new(self.image.width(), self.image.height()), columns),
            None => self.lines().collect::<Vec<_>>().join("\n"),
        })
    }

    /// Returns lines of text that show what has come.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let fine = self.room.fine();
        let width = self.image.width().div_ceil(fine);
        let height = self.image.height().div_ceil(fine);
        let scaled = if fine == 1 { self.image.clone() } else { imageops::thumbnail(&self.image, width, height) };
        (0..height).step_by(2).map(move |y| {
            let pixel = |x: u32, y: u32| scaled.get_pixel_checked(x, y).and_then(opaque);
            line((0..width).map(|x| (pixel(x, y), pixel(x, y + 1))))
        })
    }
}

fn opaque(&Rgba([red, green, blue, alpha]): &Rgba<u8>) -> Option<[u8; 3]> {
    (alpha == u8::MAX).then_some([red, green, blue])
}

/// Makes a line of pairs of pixels.
fn line(pairs: impl Iterator<Item = (Option<[u8; 3]>, Option<[u8; 3]>)>) -> String {
    let mut line = String::new();
    let mut last = (None, None);
    for pair in pairs {
        let (ink, paper, half) = match pair {
            (None, None) => (None, None, ' '),
            (None, below) => (below, None, '▄'),
            (above, below) => (above, below, '▀'),
        };
        if (ink, paper) != last {
            line.push_str("\x1b[0m");
            for (layer, colour) in [(38, ink), (48, paper)] {
                if let Some([red, green, blue]) = colour {
                    let _ = write!(line, "\x1b[{layer};2;{red};{green};{blue}m");
                }
            }
            last = (ink, paper);
        }
        line.push(half);
    }
    line + "\x1b[0m"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room(variable: &str, value: &str) -> Option<Room> {
        Room::in_terminal(2, 8, |name| if name == variable { value.to_owned() } else { String::new() })
    }

    #[test]
    fn each_character_shows_two_pixels() {
        let mut canvas = Canvas::new(room("COLORTERM", "truecolor").unwrap(), Size::new(2, 3));
        assert_eq!(canvas.lines().count(), 2);
        canvas.add(&Piece { whole: (2, 3), at: (1, 0), size: (1, 3), rgb: vec![1, 2, 3, 4, 5, 6, 7, 8, 9] });
        assert_eq!(canvas.whole(), None);
        let lines: Vec<String> = canvas.lines().collect();
        assert_eq!(lines[0], " \x1b[0m\x1b[38;2;1;2;3m\x1b[48;2;4;5;6m▀\x1b[0m");
        canvas.add(&Piece { whole: (2, 3), at: (0, 0), size: (1, 3), rgb: vec![0; 9] });
        assert_eq!(canvas.whole().unwrap().lines().count(), 2);
    }

    #[test]
    fn a_terminal_for_true_pictures_gets_more_pixels_and_as_many_characters() {
        assert!(room("COLORTERM", "").is_none());
        let room = room("KITTY_WINDOW_ID", "1").unwrap();
        assert_eq!(room.pixels(), (16, 128));
        let mut canvas = Canvas::new(room, Size::new(16, 16));
        canvas.add(&Piece { whole: (16, 16), at: (0, 0), size: (16, 16), rgb: vec![7; 768] });
        assert_eq!(canvas.lines().count(), 1);
        assert!(canvas.whole().unwrap().starts_with("\x1b_G"));
    }
}
