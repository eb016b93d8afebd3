//! The live preview of a kernel's image on the terminal.
//!
//! While the image is incomplete, it is drawn with half-block characters, each of which shows two stacked pixels. The
//! final image uses a graphics protocol, if the terminal supports one.

use std::fmt::Write as _;

use image::{Rgba, RgbaImage, imageops};
use kernels::PreviewPatch;
use kernels::raster::Size;

use super::graphics::GraphicsProtocol;

/// Minimum height of a preview, in terminal lines.
const MIN_LINES: u32 = 6;
/// Resolution of a graphics protocol image, relative to the half-block image, along each axis.
const GRAPHICS_SCALE: u32 = 8;

/// The part of the terminal that is available for a preview.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PreviewArea {
    columns: u32,
    lines: u32,
    protocol: Option<GraphicsProtocol>,
}

impl PreviewArea {
    /// Returns an area of the given size, using `env_var` to detect the terminal's capabilities.
    ///
    /// Returns `None` if the area is too small, if the terminal lacks true color, or if `NO_COLOR` is set.
    pub(super) fn detect(columns: u32, lines: u32, env_var: impl Fn(&str) -> String) -> Option<Self> {
        let protocol = GraphicsProtocol::detect(&env_var);
        let has_truecolor = protocol.is_some() || ["truecolor", "24bit"].contains(&&env_var("COLORTERM")[..]);
        let is_usable = has_truecolor && env_var("NO_COLOR").is_empty() && lines >= MIN_LINES && columns > 0;
        is_usable.then_some(Self { columns, lines, protocol })
    }

    /// Returns the maximum width and height of the preview image.
    pub(crate) fn size_in_pixels(&self) -> (u32, u32) {
        let scale = self.scale();
        (self.columns * scale, self.lines * 2 * scale)
    }

    /// Returns the number of image pixels per half-block pixel, along each axis.
    fn scale(&self) -> u32 {
        if self.protocol.is_some() { GRAPHICS_SCALE } else { 1 }
    }
}

/// A preview image that is assembled from patches (rectangular regions) as they arrive.
#[derive(Debug)]
pub(super) struct PreviewCanvas {
    area: PreviewArea,
    /// Pixels that have not arrived are transparent.
    image: RgbaImage,
}

impl PreviewCanvas {
    pub(super) fn new(area: PreviewArea, size: Size) -> Self {
        Self { area, image: RgbaImage::new(size.width, size.height) }
    }

    pub(super) fn add_patch(&mut self, PreviewPatch { offset, size, rgb, .. }: &PreviewPatch) {
        let rgba = rgb.as_chunks().0.iter().flat_map(|[red, green, blue]| [*red, *green, *blue, u8::MAX]).collect();
        if let Some(patch) = RgbaImage::from_raw(size.0, size.1, rgba) {
            imageops::replace(&mut self.image, &patch, offset.0.into(), offset.1.into());
        }
    }

    /// Renders the image at the best quality that the terminal supports. Returns `None` if the image is incomplete.
    pub(super) fn render_final(&self) -> Option<String> {
        let rgb = self.image.pixels().map(opaque_rgb).collect::<Option<Vec<_>>>()?.concat();
        let columns = self.image.width().div_ceil(self.area.scale()) as usize;
        Some(match self.area.protocol {
            Some(protocol) => protocol.encode(&rgb, Size::new(self.image.width(), self.image.height()), columns),
            None => self.render_lines().collect::<Vec<_>>().join("\n"),
        })
    }

    /// Renders the pixels received so far as lines of half-block characters.
    pub(super) fn render_lines(&self) -> impl Iterator<Item = String> {
        let scale = self.area.scale();
        let width = self.image.width().div_ceil(scale);
        let height = self.image.height().div_ceil(scale);
        let scaled = if scale == 1 { self.image.clone() } else { imageops::thumbnail(&self.image, width, height) };
        (0..height).step_by(2).map(move |y| {
            let pixel = |x: u32, y: u32| scaled.get_pixel_checked(x, y).and_then(opaque_rgb);
            render_line((0..width).map(|x| (pixel(x, y), pixel(x, y + 1))))
        })
    }
}

fn opaque_rgb(&Rgba([red, green, blue, alpha]): &Rgba<u8>) -> Option<[u8; 3]> {
    (alpha == u8::MAX).then_some([red, green, blue])
}

/// Renders one line from pairs of a top and a bottom pixel. A `None` pixel is left blank.
fn render_line(pixel_pairs: impl Iterator<Item = (Option<[u8; 3]>, Option<[u8; 3]>)>) -> String {
    let mut line = String::new();
    let mut last_colors = (None, None);
    for pair in pixel_pairs {
        let (foreground, background, glyph) = match pair {
            (None, None) => (None, None, ' '),
            (None, bottom) => (bottom, None, '▄'),
            (top, bottom) => (top, bottom, '▀'),
        };
        if (foreground, background) != last_colors {
            line.push_str("\x1b[0m");
            // The ANSI SGR codes 38 and 48 set the foreground and the background color.
            for (sgr_code, color) in [(38, foreground), (48, background)] {
                if let Some([red, green, blue]) = color {
                    let _ = write!(line, "\x1b[{sgr_code};2;{red};{green};{blue}m");
                }
            }
            last_colors = (foreground, background);
        }
        line.push(glyph);
    }
    line + "\x1b[0m"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn area_with_env(variable: &str, value: &str) -> Option<PreviewArea> {
        let columns = 2;
        let lines = 8;
        PreviewArea::detect(columns, lines, |name| if name == variable { value.to_owned() } else { String::new() })
    }

    #[test]
    fn each_character_shows_two_pixels() {
        let mut canvas = PreviewCanvas::new(area_with_env("COLORTERM", "truecolor").unwrap(), Size::new(2, 3));
        assert_eq!(canvas.render_lines().count(), 2);
        canvas.add_patch(&PreviewPatch {
            preview_size: (2, 3),
            offset: (1, 0),
            size: (1, 3),
            rgb: vec![1, 2, 3, 4, 5, 6, 7, 8, 9],
        });
        assert_eq!(canvas.render_final(), None);
        let lines: Vec<String> = canvas.render_lines().collect();
        assert_eq!(lines[0], " \x1b[0m\x1b[38;2;1;2;3m\x1b[48;2;4;5;6m▀\x1b[0m");
        canvas.add_patch(&PreviewPatch { preview_size: (2, 3), offset: (0, 0), size: (1, 3), rgb: vec![0; 9] });
        assert_eq!(canvas.render_final().unwrap().lines().count(), 2);
    }

    #[test]
    fn graphics_protocol_raises_resolution_within_same_area() {
        assert!(area_with_env("COLORTERM", "").is_none());
        let area = area_with_env("KITTY_WINDOW_ID", "1").unwrap();
        assert_eq!(area.size_in_pixels(), (16, 128));
        let mut canvas = PreviewCanvas::new(area, Size::new(16, 16));
        canvas.add_patch(&PreviewPatch { preview_size: (16, 16), offset: (0, 0), size: (16, 16), rgb: vec![7; 768] });
        assert_eq!(canvas.render_lines().count(), 1);
        assert!(canvas.render_final().unwrap().starts_with("\x1b_G"));
    }
}
