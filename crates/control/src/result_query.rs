//! The messages with which a client reads single results from the replicated log. The daemon reduces each result to
//! what the client shows, so that the rest does not cross the link.

use bytes::Bytes;
use kernels::PreviewPatch;
use serde::{Deserialize, Serialize};
use titan_proto::compression::{MAX_INFLATED_BYTES, deflate, inflate};
use titan_proto::id::AttemptId;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ResultQuery {
    Outputs(Vec<OutputQuery>),
    /// Downscales the results of a kernel's tasks for a preview that fits within `max_size`.
    Previews {
        /// The index of each task, and the attempt that completed it.
        tasks: Vec<(u32, AttemptId)>,
        max_size: (u32, u32),
    },
}

/// Asks for the stdout and stderr of an attempt, from `cursor` on.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct OutputQuery {
    pub attempt: AttemptId,
    pub cursor: OutputCursor,
    /// The number of bytes that are wanted from the end of stdout and of stderr. `None` asks for all of both.
    pub tail_bytes: Option<[usize; 2]>,
}

/// A position in the stdout and stderr of a result, which may be in the middle of a record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OutputCursor {
    pub offset: u64,
    /// The rest of the record's data. If it is 0, a record header follows.
    pub remaining_bytes: u32,
    pub is_stderr: bool,
}

/// A part of the answer to a [`ResultQuery`]. Attempts of which the log has nothing are omitted.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ResultMessage {
    /// Whole records in the format of [`titan_proto::capture`], and the cursor after them.
    Output {
        attempt: AttemptId,
        records: Bytes,
        cursor: OutputCursor,
    },
    /// A task has no patch if it covers no pixel of the preview, or if its kernel has no preview.
    Preview {
        task_index: u32,
        patch: Option<PackedPatch>,
    },
    /// A heartbeat, sent while the daemon reads.
    InProgress,
    Done,
}

/// A compressed [`PreviewPatch`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PackedPatch {
    preview_size: (u32, u32),
    offset: (u32, u32),
    size: (u32, u32),
    rgb: Vec<PackedBytes>,
}

#[derive(Debug, Serialize, Deserialize)]
enum PackedBytes {
    Plain(Vec<u8>),
    Deflated(Vec<u8>),
}

impl PackedPatch {
    pub(crate) fn new(PreviewPatch { preview_size, offset, size, rgb }: PreviewPatch) -> Self {
        let pack =
            |bytes: &[u8]| deflate(bytes).map_or_else(|| PackedBytes::Plain(bytes.into()), PackedBytes::Deflated);
        Self { preview_size, offset, size, rgb: rgb.chunks(MAX_INFLATED_BYTES).map(pack).collect() }
    }

    /// Returns `None` unless the patch has all of its pixels, and lies within a preview of at most `max_size`.
    pub(crate) fn unpack(self, max_size: (u32, u32)) -> Option<PreviewPatch> {
        let Self { preview_size, offset, size, rgb: parts } = self;
        let fits_across = offset.0.checked_add(size.0)? <= preview_size.0 && preview_size.0 <= max_size.0;
        let fits_down = offset.1.checked_add(size.1)? <= preview_size.1 && preview_size.1 <= max_size.1;
        if !fits_across || !fits_down {
            return None;
        }
        let rgb_bytes = 3 * size.0 as usize * size.1 as usize;
        let mut rgb = Vec::new();
        for part in parts {
            match part {
                PackedBytes::Plain(bytes) => rgb.extend(bytes),
                PackedBytes::Deflated(bytes) => rgb.extend(inflate(&bytes)?),
            }
            if rgb.len() > rgb_bytes {
                return None;
            }
        }
        (rgb.len() == rgb_bytes).then_some(PreviewPatch { preview_size, offset, size, rgb })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_SIZE: (u32, u32) = (640, 480);

    #[test]
    fn patch_is_unpacked_only_if_it_is_whole_and_fits() {
        let patch =
            PreviewPatch { preview_size: MAX_SIZE, offset: (0, 0), size: MAX_SIZE, rgb: vec![7; 3 * 640 * 480] };
        let round_trip = |patch| PackedPatch::new(patch).unpack(MAX_SIZE);
        assert!(round_trip(patch.clone()).as_ref() == Some(&patch));
        for invalid_patch in [
            PreviewPatch { offset: (1, 0), ..patch.clone() },
            PreviewPatch { offset: (0, u32::MAX), ..patch.clone() },
            PreviewPatch { preview_size: (640, 481), ..patch.clone() },
            PreviewPatch { size: (1, 1), ..patch.clone() },
            PreviewPatch { rgb: vec![7; 3], ..patch },
        ] {
            assert!(round_trip(invalid_patch).is_none());
        }
    }
}
