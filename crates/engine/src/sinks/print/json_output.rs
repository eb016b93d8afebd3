//! Wraps the output of a running attempt in JSON objects, for `--embedded`.

use serde_json::json;
use titan_proto::capture::CaptureChannel;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::json::{bytes_to_json, format_line};

/// Returns the line of a `chunk` object, as specified in `docs/reference/json.md`.
pub(super) fn format_output(task: TaskId, attempt: AttemptId, channel: CaptureChannel, bytes: &[u8]) -> Vec<u8> {
    let stream = if channel == CaptureChannel::Stdout { "stdout" } else { "stderr" };
    let body =
        json!({ "task": task.index, "attempt": attempt.to_string(), "stream": stream, "data": bytes_to_json(bytes) });
    (format_line("chunk", body) + "\n").into_bytes()
}
