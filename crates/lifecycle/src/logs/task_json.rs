//! Serializes the record of a finished task as JSON.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use titan_engine::sinks::record::TaskRecord;
use titan_manager::{TaskLifecycle, TaskOutcome};
use titan_proto::capture::CaptureChannel;
use titan_store::history::STOPPED_REASON;
use titan_store::json::{bytes_to_json, format_line};
use titan_store::spool::Spool;

/// Maximum number of bytes of stdout, and of stderr, in a task's JSON object.
const MAX_STREAM_BYTES: usize = 1 << 20;

/// Returns the JSON line for a task, including its output.
pub fn json_line(record: &TaskRecord, batch_id: &str, spool: &Spool) -> io::Result<String> {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut is_truncated = false;
    record.for_each_output_chunk(spool, |channel, bytes| {
        let stream = if channel == CaptureChannel::Stdout { &mut stdout } else { &mut stderr };
        let remaining_bytes = MAX_STREAM_BYTES - stream.len();
        is_truncated |= bytes.len() > remaining_bytes;
        stream.extend_from_slice(&bytes[..bytes.len().min(remaining_bytes)]);
        Ok(())
    })?;
    let mut object = json_object(record, batch_id);
    if record.outcome.has_result {
        object["stdout"] = stream_to_json(&stdout);
        object["stderr"] = stream_to_json(&stderr);
    }
    object["truncated"] = json!(is_truncated);
    Ok(format_line("task", object))
}

/// Returns the JSON line for a task of an embedded batch, whose program already has the task's values and output.
pub fn embedded_json_line(record: &TaskRecord, batch_id: &str) -> String {
    let mut object = json_object(record, batch_id);
    object["values"] = json!([]);
    format_line("task", object)
}

/// Returns the JSON object for a task, without its output.
pub fn json_object(record: &TaskRecord, batch_id: &str) -> Value {
    let TaskOutcome { task, attempt, attempt_count, process, reason, .. } = &record.outcome;
    let format_time = |since_epoch: Duration| humantime::format_rfc3339_millis(UNIX_EPOCH + since_epoch).to_string();
    let to_seconds = |microseconds: u64| microseconds as f64 / 1e6;
    json!({
        "batch": batch_id,
        "id": record.id,
        "job": task.job.0,
        "task": task.index,
        "seq": record.number(),
        "values": record.invocation.values.iter().map(|value| bytes_to_json(value)).collect::<Vec<_>>(),
        "command": bytes_to_json(&record.invocation.command),
        "state": record.outcome.state.as_str(),
        "attempt": attempt.map(|attempt| attempt.to_string()),
        "attempts": attempt_count,
        "host": record.host_name,
        "exit": process.and_then(|process| process.exit_code),
        "signal": process.and_then(|process| process.signal),
        "reason": reason.as_deref().or((record.outcome.state == TaskLifecycle::Cancelled).then_some(STOPPED_REASON)),
        "started": record.started_at().map(format_time),
        "ended": process.map(|_| format_time(record.finished_at)),
        "seconds": process.map(|process| to_seconds(process.wall_us)),
        "cpu_seconds": process.map(|process| to_seconds(process.cpu_us)),
        "max_rss": process.map(|process| process.max_rss_bytes),
        "stdout": null,
        "stderr": null,
        "truncated": false,
        "outputs": record.output_paths.iter().map(|path| bytes_to_json(path.as_os_str().as_bytes())).collect::<Vec<_>>(),
    })
}

fn stream_to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        // The output was cut at `MAX_STREAM_BYTES` in the middle of a multi-byte character. Drop the partial character
        // rather than fall back to base64.
        Err(error) if error.error_len().is_none() && bytes.len() == MAX_STREAM_BYTES => {
            bytes_to_json(&bytes[..error.valid_up_to()])
        }
        _ => bytes_to_json(bytes),
    }
}
