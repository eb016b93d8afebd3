//! Pictures on terminals that can show them, by the protocols of kitty, iTerm2 and DEC's sixels.

use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kernels::picture::Size;
use kernels::picture::png::{PngWriter, band_rows};
use titan_collections::SortedMap;

/// Longest piece of a picture that kitty takes at once, in bytes.
const KITTY_BYTES: usize = 4_096;
/// Levels of each colour in sixels: 6 × 6 × 6 colours are fewer than any such terminal has.
const LEVELS: u32 = 6;
/// Rows of a band of sixels.
const SIXELS: usize = 6;

/// Way in which a terminal takes pictures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Kitty,
    Iterm,
    Sixel,
}

impl Protocol {
    /// Returns the protocol of the terminal that set these variables. None: it has none, or a program between hides it.
    pub(super) fn of(variable: impl Fn(&str) -> String) -> Option<Self> {
        let term = variable("TERM");
        let program = variable("TERM_PROGRAM");
        if !variable("TMUX").is_empty() || term.starts_with("screen") || term.starts_with("tmux") {
            return None;
        }
        let is_kitty = !variable("KITTY_WINDOW_ID").is_empty() || term.contains("kitty") || term.contains("ghostty");
        match () {
            () if is_kitty => Some(Self::Kitty),
            () if ["iTerm.app", "WezTerm"].contains(&&program[..]) => Some(Self::Iterm),
            () if ["foot", "mlterm", "contour"].iter().any(|name| term.starts_with(name)) => Some(Self::Sixel),
            () => None,
        }
    }

    /// Returns what shows a picture in the terminal, so many characters wide. Its pixels have three bytes each.
    pub(super) fn show(self, rgb: &[u8], size: Size, columns: usize) -> String {
        match self {
            Self::Kitty => kitty(&png(rgb, size), columns),
            Self::Iterm => {
                let file = png(rgb, size);
                format!("\x1b]1337;File=inline=1;size={};width={columns}:{}\x07", file.len(), STANDARD.encode(file))
            }
            Self::Sixel => sixels(rgb, size.width as usize),
        }
    }
}

fn png(rgb: &[u8], size: Size) -> Vec<u8> {
    let mut file = Vec::new();
    let bands: Vec<&[u8]> = rgb.chunks(size.width as usize * 3 * band_rows(size) as usize).collect();
    let written =
        PngWriter::new(&mut file, size).and_then(|mut png| png.write_bands(&bands).and_then(|()| png.finish()));
    written.expect("memory takes everything");
    file
}

fn kitty(file: &[u8], columns: usize) -> String {
    let text = STANDARD.encode(file);
    let pieces: Vec<&[u8]> = text.as_bytes().chunks(KITTY_BYTES).collect();
    let mut shown = String::new();
    for (place, piece) in pieces.iter().enumerate() {
        let keys = if place == 0 { format!("a=T,f=100,q=2,c={columns},") } else { String::new() };
        let more = u8::from(place + 1 < pieces.len());
        let _ = write!(shown, "\x1b_G{keys}m={more};{}\x1b\\", String::from_utf8_lossy(piece));
    }
    shown
}

fn sixels(rgb: &[u8], width: usize) -> String {
    let level = |value: u8| (u32::from(value) * (LEVELS - 1) + 127) / 255;
    let colours: Vec<u32> =
        rgb.as_chunks().0.iter().map(|&[r, g, b]| (level(r) * LEVELS + level(g)) * LEVELS + level(b)).collect();
    let mut shown = format!("\x1bPq\"1;1;{width};{}", colours.len() / width.max(1));
    for colour in 0..LEVELS.pow(3) {
        let share = |level: u32| level % LEVELS * 100 / (LEVELS - 1);
        let _ = write!(
            shown,
            "#{colour};2;{};{};{}",
            share(colour / LEVELS / LEVELS),
            share(colour / LEVELS),
            share(colour)
        );
    }
    for band in colours.chunks(width.max(1) * SIXELS) {
        // For each colour, the rows of each column that have it, as bits.
        let mut layers: SortedMap<u32, Vec<u8>> = SortedMap::new();
        for (place, colour) in band.iter().enumerate() {
            layers.entry(*colour).or_insert_with(|| vec![0; width])[place % width] |= 1 << (place / width);
        }
        for (colour, columns) in layers {
            let _ = write!(shown, "#{colour}");
            for run in columns.chunk_by(|one, other| one == other) {
                let _ = write!(shown, "!{}{}", run.len(), char::from(b'?' + run[0]));
            }
            shown.push('$');
        }
        shown.push('-');
    }
    shown + "\x1b\\"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(variables: &[(&str, &str)]) -> Option<Protocol> {
        Protocol::of(|name| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned()).unwrap_or_default()
        })
    }

    #[test]
    fn terminals_are_known_by_their_variables() {
        assert_eq!(of(&[("TERM", "xterm-kitty")]), Some(Protocol::Kitty));
        assert_eq!(of(&[("TERM", "xterm-256color"), ("TERM_PROGRAM", "iTerm.app")]), Some(Protocol::Iterm));
        assert_eq!(of(&[("TERM", "foot")]), Some(Protocol::Sixel));
        assert_eq!(of(&[("TERM", "tmux-256color"), ("TERM_PROGRAM", "iTerm.app")]), None);
        assert_eq!(of(&[("TERM", "xterm-256color")]), None);
    }

    #[test]
    fn pictures_are_whole_in_each_protocol() {
        let size = Size::new(3, 7);
        let rgb = [[255, 0, 0]; 21].concat();
        let kitty = Protocol::Kitty.show(&rgb, size, 10);
        let text = kitty.strip_prefix("\x1b_Ga=T,f=100,q=2,c=10,m=0;").unwrap().strip_suffix("\x1b\\").unwrap();
        assert!(STANDARD.decode(text).unwrap().starts_with(b"\x89PNG"));
        assert!(Protocol::Iterm.show(&rgb, size, 10).ends_with('\x07'));
        // Red in all six rows of three columns, then in one row.
        let sixels = Protocol::Sixel.show(&rgb, size, 10);
        assert!(sixels.ends_with("#180!3~$-#180!3@$-\x1b\\"), "{sixels:?}");
    }
}
