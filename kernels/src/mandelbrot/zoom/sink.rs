//! Writes the frames of a film in their order, whatever the order in which hosts send them.

use std::io::{self, Write};

use super::film::Film;
use super::options::{FILM, FRAMES};
use crate::picture::Size;
use crate::task_state::TaskState;
use crate::{Outputs, Results, Sink, SinkReport};

/// Sink that writes a film.
pub(super) struct FilmSink {
    film: Film,
    parts: Vec<TaskState>,
    /// The first task whose frames aren't written.
    next: usize,
    outputs: Box<dyn Outputs>,
    stream: Option<Box<dyn Write + Send>>,
    /// The last frame, as the film has it.
    frame: Vec<u8>,
    pixels: u64,
}

impl FilmSink {
    pub(super) fn new(film: Film, mut outputs: Box<dyn Outputs>) -> io::Result<Self> {
        let mut stream = None;
        if film.wanted.film {
            let Size { width, height } = film.size();
            let fps = film.fps;
            let stream = stream.insert(outputs.create(FILM, None)?);
            writeln!(stream, "YUV4MPEG2 W{width} H{height} F{fps}:1 Ip A1:1 C420jpeg XCOLORRANGE=LIMITED")?;
        }
        let parts = vec![TaskState::Awaited; film.tasks() as usize];
        let black = film.yuv(&vec![[0; 3]; film.pixels() as usize]);
        Ok(Self { film, parts, next: 0, outputs, stream, frame: black, pixels: 0 })
    }

    fn write_what_is_next(&mut self, results: &dyn Results) -> io::Result<()> {
        while let Some(part) = self.parts.get(self.next).filter(|part| **part != TaskState::Awaited) {
            let part = *part;
            let task = self.next as u32;
            let mut at = 0;
            for frame in self.film.frames(task) {
                // The film stands still where frames are missing, and their pictures aren't written.
                if part == TaskState::Completed {
                    let picture = self.film.picture_at(task, &mut at, results)?;
                    if self.film.wanted.frames {
                        let file = self.outputs.create(FRAMES, Some(&format!("{:05}.png", frame + 1)));
                        file?.write_all(&picture)?;
                    }
                    if self.film.wanted.film {
                        self.frame = self.film.yuv_of(&picture)?;
                    }
                }
                if let Some(stream) = &mut self.stream {
                    stream.write_all(b"FRAME\n")?;
                    stream.write_all(&self.frame)?;
                }
                self.pixels += self.film.pixels();
            }
            self.next += 1;
        }
        Ok(())
    }
}

impl Sink for FilmSink {
    fn completed(&mut self, task: u32, results: &dyn Results) -> io::Result<()> {
        self.parts[task as usize] = TaskState::Completed;
        self.write_what_is_next(results)
    }

    fn missing(&mut self, task: u32, results: &dyn Results) -> io::Result<()> {
        self.parts[task as usize] = TaskState::Missing;
        self.write_what_is_next(results)
    }

    fn finish(mut self: Box<Self>) -> io::Result<SinkReport> {
        if let Some(stream) = &mut self.stream {
            stream.flush()?;
        }
        Ok(SinkReport { totals: vec![("pixels", self.pixels)] })
    }
}
