//! The record of an ended task as JSON.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use titan_engine::json::line;
use titan_engine::sinks::record::TaskRecord;
use titan_manager::{Lifecycle, TaskEnd};
use titan_proto::capture::Channel;
use titan_store::spool::Spool;

/// Most bytes of each stream in a JSON object.
const MAX_SHOWN_BYTES: usize = 1 << 20;

/// Returns the line of JSON for a task of that batch, with the task's output.
pub fn json_line(record: &TaskRecord, batch: &str, spool: &Spool) -> io::Result<String> {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    let mut is_truncated = false;
    record.each_piece(spool, |channel, bytes| {
        let stream = if channel == Channel::Stdout { &mut stdout } else { &mut stderr };
        let room = MAX_SHOWN_BYTES - stream.len();
        is_truncated |= bytes.len() > room;
        stream.extend_from_slice(&bytes[..bytes.len().min(room)]);
        Ok(())
    })?;
    let mut object = object(record, batch);
    if record.end.has_result {
        object["stdout"] = text(&stdout);
        object["stderr"] = text(&stderr);
    }
    object["truncated"] = json!(is_truncated);
    Ok(line("task", object))
}

/// Returns the JSON object for a task, without its output.
pub fn object(record: &TaskRecord, batch: &str) -> Value {
    let TaskEnd { task, attempt, attempts, process, reason, .. } = &record.end;
    let time = |at: Duration| humantime::format_rfc3339_millis(UNIX_EPOCH + at).to_string();
    let seconds = |us: u64| us as f64 / 1e6;
    json!({
        "batch": batch,
        "job": task.job.0,
        "task": task.index,
        "seq": record.sequence(),
        "values": record.asked.values.iter().map(|value| text(value)).collect::<Vec<_>>(),
        "command": text(&record.asked.command),
        "state": record.state(),
        "attempt": attempt.map(|attempt| attempt.to_string()),
        "attempts": attempts,
        "host": record.host,
        "exit": process.and_then(|process| process.exit),
        "signal": process.and_then(|process| process.signal),
        "reason": reason.as_deref().or((record.end.state == Lifecycle::Cancelled).then_some("the batch was stopped")),
        "started": record.started().map(time),
        "ended": process.map(|_| time(record.ended)),
        "seconds": process.map(|process| seconds(process.wall_us)),
        "cpu_seconds": process.map(|process| seconds(process.cpu_us)),
        "max_rss": process.map(|process| process.max_rss_bytes),
        "stdout": null,
        "stderr": null,
        "truncated": false,
        "outputs": record.committed.iter().map(|path| text(path.as_os_str().as_bytes())).collect::<Vec<_>>(),
    })
}

/// Converts bytes to JSON: to a string if they are UTF-8, and to base64 otherwise.
pub fn text(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        // The text was cut within a character. The part of that character is dropped, since it isn't worth base64.
        Err(error) if error.error_len().is_none() && bytes.len() == MAX_SHOWN_BYTES => {
            text(&bytes[..error.valid_up_to()])
        }
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}
