//! Encodes images for terminals that support the kitty, iTerm2 or sixel graphics protocol.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kernels::raster::Size;
use titan_engine::image_format::encode_png;

/// Maximum payload of one kitty escape sequence.
const KITTY_CHUNK_BYTES: usize = 4_096;
/// Levels per color channel in the sixel palette. Every sixel terminal supports the resulting 6 × 6 × 6 colors.
const COLOR_LEVELS: u32 = 6;
/// Height of a sixel band, in pixels. One sixel character encodes one column of a band.
const SIXEL_BAND_ROWS: usize = 6;

/// A protocol for displaying images in a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GraphicsProtocol {
    Kitty,
    Iterm,
    Sixel,
}

impl GraphicsProtocol {
    /// Detects the terminal's protocol from its environment variables.
    ///
    /// Returns `None` if the terminal has no known protocol, or is behind a multiplexer such as tmux.
    pub(super) fn detect(env_var: impl Fn(&str) -> String) -> Option<Self> {
        let term = env_var("TERM");
        let program = env_var("TERM_PROGRAM");
        if !env_var("TMUX").is_empty() || term.starts_with("screen") || term.starts_with("tmux") {
            return None;
        }
        let is_kitty = !env_var("KITTY_WINDOW_ID").is_empty() || term.contains("kitty") || term.contains("ghostty");
        match () {
            () if is_kitty => Some(Self::Kitty),
            () if ["iTerm.app", "WezTerm"].contains(&&program[..]) => Some(Self::Iterm),
            () if ["foot", "mlterm", "contour"].iter().any(|name| term.starts_with(name)) => Some(Self::Sixel),
            () => None,
        }
    }

    /// Returns the escape sequence that displays an RGB image, `columns` characters wide.
    pub(super) fn encode(self, rgb: &[u8], size: Size, columns: usize) -> String {
        match self {
            Self::Kitty => encode_kitty(&encode_png(rgb, size), columns),
            Self::Iterm => {
                let png = encode_png(rgb, size);
                format!("\x1b]1337;File=inline=1;size={};width={columns}:{}\x07", png.len(), STANDARD.encode(png))
            }
            Self::Sixel => encode_sixel(rgb, size.width as usize),
        }
    }
}

fn encode_kitty(png: &[u8], columns: usize) -> String {
    let base64 = STANDARD.encode(png);
    let chunks: Vec<&[u8]> = base64.as_bytes().chunks(KITTY_CHUNK_BYTES).collect();
    let mut output = String::new();
    for (index, chunk) in chunks.iter().enumerate() {
        // Transmit and display (`a=T`) a PNG (`f=100`) that is `c` columns wide, and suppress replies (`q=2`).
        let control_keys = if index == 0 { format!("a=T,f=100,q=2,c={columns},") } else { String::new() };
        let more_chunks_flag = u8::from(index + 1 < chunks.len());
        let _ = write!(output, "\x1b_G{control_keys}m={more_chunks_flag};{}\x1b\\", String::from_utf8_lossy(chunk));
    }
    output
}

fn encode_sixel(rgb: &[u8], width: usize) -> String {
    let quantize = |value: u8| (u32::from(value) * (COLOR_LEVELS - 1) + 127) / 255;
    let palette_indexes: Vec<u32> = rgb
        .as_chunks()
        .0
        .iter()
        .map(|&[r, g, b]| (quantize(r) * COLOR_LEVELS + quantize(g)) * COLOR_LEVELS + quantize(b))
        .collect();
    // Start sixel mode, and declare a 1:1 pixel aspect ratio and the image size.
    let mut output = format!("\x1bPq\"1;1;{width};{}", palette_indexes.len() / width.max(1));
    // Define the palette. Each channel is a percentage.
    for color in 0..COLOR_LEVELS.pow(3) {
        let percent = |level: u32| level % COLOR_LEVELS * 100 / (COLOR_LEVELS - 1);
        let _ = write!(
            output,
            "#{color};2;{};{};{}",
            percent(color / COLOR_LEVELS / COLOR_LEVELS),
            percent(color / COLOR_LEVELS),
            percent(color)
        );
    }
    for band in palette_indexes.chunks(width.max(1) * SIXEL_BAND_ROWS) {
        // For each color, a bit mask per column that marks the rows with that color.
        let mut masks_by_color: BTreeMap<u32, Vec<u8>> = BTreeMap::new();
        for (index, color) in band.iter().enumerate() {
            masks_by_color.entry(*color).or_insert_with(|| vec![0; width])[index % width] |= 1 << (index / width);
        }
        for (color, column_masks) in masks_by_color {
            let _ = write!(output, "#{color}");
            // Run-length encode the masks. A sixel character is `?` plus its mask.
            for equal_masks in column_masks.chunk_by(|a, b| a == b) {
                let _ = write!(output, "!{}{}", equal_masks.len(), char::from(b'?' + equal_masks[0]));
            }
            // `$` returns to the start of the band for the next color, and `-` moves to the next band.
            output.push('$');
        }
        output.push('-');
    }
    output + "\x1b\\"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect_with_env(variables: &[(&str, &str)]) -> Option<GraphicsProtocol> {
        GraphicsProtocol::detect(|name| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()).unwrap_or_default()
        })
    }

    #[test]
    fn detects_protocol_from_environment() {
        assert_eq!(detect_with_env(&[("TERM", "xterm-kitty")]), Some(GraphicsProtocol::Kitty));
        assert_eq!(
            detect_with_env(&[("TERM", "xterm-256color"), ("TERM_PROGRAM", "iTerm.app")]),
            Some(GraphicsProtocol::Iterm)
        );
        assert_eq!(detect_with_env(&[("TERM", "foot")]), Some(GraphicsProtocol::Sixel));
        assert_eq!(detect_with_env(&[("TERM", "tmux-256color"), ("TERM_PROGRAM", "iTerm.app")]), None);
        assert_eq!(detect_with_env(&[("TERM", "xterm-256color")]), None);
    }

    #[test]
    fn encodes_complete_image_in_each_protocol() {
        let size = Size::new(3, 7);
        let rgb = [[255, 0, 0]; 21].concat();
        let kitty = GraphicsProtocol::Kitty.encode(&rgb, size, 10);
        let base64 = kitty.strip_prefix("\x1b_Ga=T,f=100,q=2,c=10,m=0;").unwrap().strip_suffix("\x1b\\").unwrap();
        assert!(STANDARD.decode(base64).unwrap().starts_with(b"\x89PNG"));
        assert!(GraphicsProtocol::Iterm.encode(&rgb, size, 10).ends_with('\x07'));
        // Expect red (color 180) in three columns: all six rows (`~`) of the first band, and one row (`@`) of the
        // second.
        let sixels = GraphicsProtocol::Sixel.encode(&rgb, size, 10);
        assert!(sixels.ends_with("#180!3~$-#180!3@$-\x1b\\"), "{sixels:?}");
    }
}
