//! Writes the frames of a video in order, although tasks finish in any order.

use std::io::{self, Write};

use rayon::prelude::*;

use super::options::{FRAMES_OUTPUT, VIDEO_OUTPUT};
use super::video::VideoParams;
use crate::raster::Size;
use crate::result_state::TaskResultState;
use crate::{OutputFactory, ResultReader, ResultSink, SinkReport};

/// Writes a Y4M video stream, one PNG file per frame, or both.
pub(super) struct VideoSink {
    video: VideoParams,
    task_states: Vec<TaskResultState>,
    /// The first task whose frames have not been written.
    next_task: usize,
    output_factory: Box<dyn OutputFactory>,
    video_stream: Option<Box<dyn Write + Send>>,
    /// The most recent frame of the video stream, which is repeated in place of missing frames. Initially black.
    last_yuv_frame: Vec<u8>,
    pixels_written: u64,
}

impl VideoSink {
    pub(super) fn new(video: VideoParams, mut output_factory: Box<dyn OutputFactory>) -> io::Result<Self> {
        let mut video_stream = None;
        if video.outputs.has_video {
            let Size { width, height } = video.frame_size();
            let (frames, seconds) = video.fps.numerator_and_denominator();
            let video_stream = video_stream.insert(output_factory.create(VIDEO_OUTPUT, None)?);
            let header = format!("YUV4MPEG2 W{width} H{height} F{frames}:{seconds}");
            writeln!(video_stream, "{header} Ip A1:1 C420jpeg XCOLORRANGE=LIMITED")?;
        }
        let task_states = vec![TaskResultState::Pending; video.task_count() as usize];
        let black_frame = video.frame_to_yuv(&vec![[0; 3]; video.pixels_per_frame() as usize]);
        Ok(Self {
            video,
            task_states,
            next_task: 0,
            output_factory,
            video_stream,
            last_yuv_frame: black_frame,
            pixels_written: 0,
        })
    }

    /// Writes the frames of consecutive tasks, from `next_task` up to the first task that is still pending.
    fn write_ready_frames(&mut self, results: &dyn ResultReader) -> io::Result<()> {
        while let Some(state) = self.task_states.get(self.next_task).filter(|state| **state != TaskResultState::Pending)
        {
            let task = self.next_task as u32;
            let frame_count = self.video.frame_range(task).len();
            if *state == TaskResultState::Completed {
                self.write_result(task, results)?;
            } else {
                // If a task's result is missing, the video repeats the previous frame and no frame files are written.
                for _ in 0..frame_count {
                    self.write_last_frame()?;
                }
            }
            self.pixels_written += frame_count as u64 * self.video.pixels_per_frame();
            self.next_task += 1;
        }
        Ok(())
    }

    /// Writes the frames of a completed task.
    ///
    /// Decoding a frame takes a fifth as long as rendering it, so one thread could serve only a few slots. The frames
    /// are therefore decoded in groups of one per thread. The limit on a task's size also bounds a group's memory.
    fn write_result(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        let frames: Vec<u32> = self.video.frame_range(task).collect();
        let mut offset = 0;
        for group in frames.chunks(rayon::current_num_threads()) {
            let mut pngs = Vec::new();
            for frame in group {
                let png = self.video.read_frame_png(task, &mut offset, results)?;
                if self.video.outputs.has_frame_files {
                    let file = self.output_factory.create(FRAMES_OUTPUT, Some(&format!("{:05}.png", frame + 1)));
                    file?.write_all(&png)?;
                }
                pngs.push(png);
            }
            if self.video.outputs.has_video {
                let video = &self.video;
                let yuv_frames: Vec<_> = pngs.into_par_iter().map(|png| video.png_to_yuv(&png)).collect();
                for yuv_frame in yuv_frames {
                    self.last_yuv_frame = yuv_frame?;
                    self.write_last_frame()?;
                }
            }
        }
        Ok(())
    }

    fn write_last_frame(&mut self) -> io::Result<()> {
        let Some(video_stream) = &mut self.video_stream else { return Ok(()) };
        video_stream.write_all(b"FRAME\n")?;
        video_stream.write_all(&self.last_yuv_frame)
    }
}

impl ResultSink for VideoSink {
    fn on_completed(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        self.task_states[task as usize] = TaskResultState::Completed;
        self.write_ready_frames(results)
    }

    fn on_missing(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        self.task_states[task as usize] = TaskResultState::Missing;
        self.write_ready_frames(results)
    }

    fn finish(mut self: Box<Self>) -> io::Result<SinkReport> {
        if let Some(video_stream) = &mut self.video_stream {
            video_stream.flush()?;
        }
        Ok(SinkReport { totals: vec![("pixels", self.pixels_written)] })
    }
}
