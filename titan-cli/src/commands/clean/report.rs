//! Describes what `titan clean` has removed and kept.

use serde_json::{Value, json};
use titan_config::text::printable;
use titan_config::units::human_size;
use titan_launch::LaunchError;
use titan_launch::bootstrap::CleanedCaches;
use titan_lifecycle::records::RecordFile;
use titan_store::StoredBatch;
use titan_store::dir::REPLACED_DIR;
use titan_store::end_marker::BatchLifecycle;
use titan_store::removal::KeepReason;

#[derive(Default)]
pub(super) struct CleanReport {
    pub(super) is_dry_run: bool,
    /// Whether results were deleted from the hosts of a detached batch. Their size is unknown.
    pub(super) has_discarded_results: bool,
    pub(super) removed_batches: Vec<RemovedBatch>,
    pub(super) kept_batches: Vec<(StoredBatch, Vec<KeepReason>)>,
    pub(super) removed_records: Vec<RecordFile>,
    pub(super) hosts: Vec<HostCleanupResult>,
}

/// A batch that was removed, or that a dry run would remove.
pub(super) struct RemovedBatch {
    pub(super) batch: StoredBatch,
    pub(super) total_bytes: u64,
    pub(super) state: BatchLifecycle,
}

/// The caches and pods that Titan has left on a host.
#[derive(Default)]
pub(super) struct HostLeftovers {
    pub(super) caches: CleanedCaches,
    /// Names of Kubernetes pods.
    pub(super) pods: Vec<String>,
}

/// A host's name and the result of cleaning that host.
pub(super) type HostCleanupResult = (String, Result<HostLeftovers, LaunchError>);

impl CleanReport {
    pub(super) fn to_text(&self) -> String {
        let label = |batch: &StoredBatch| format!("batch {}  {}", batch.id, printable(name_of(batch).unwrap_or("?")));
        let mut lines = Vec::new();
        let mut kept_lines = Vec::new();
        let mut removed_bytes: u64 = 0;
        for RemovedBatch { batch, total_bytes, state } in &self.removed_batches {
            lines.push(format!("{}  {}  {}", label(batch), state.as_str(), human_size(*total_bytes)));
            removed_bytes += total_bytes;
        }
        for RecordFile { batch_file, size_bytes, .. } in &self.removed_records {
            lines.push(format!("record  {}  {}", printable(&batch_file.to_string_lossy()), human_size(*size_bytes)));
            removed_bytes += size_bytes;
        }
        for (batch, reasons) in &self.kept_batches {
            kept_lines.extend(reasons.iter().map(|reason| format!("  {}  {}", label(batch), explain(*reason, batch))));
        }
        for (host, result) in &self.hosts {
            let host = printable(host);
            let describe =
                |(path, bytes): &(String, u64)| format!("{host}  {}  {}", printable(path), human_size(*bytes));
            match result {
                Ok(HostLeftovers { caches: CleanedCaches { removed, kept }, pods }) => {
                    lines.extend(removed.iter().map(describe));
                    lines.extend(pods.iter().map(|pod| format!("{host}  pod {pod}")));
                    removed_bytes = removed.iter().fold(removed_bytes, |sum, (_, bytes)| sum.saturating_add(*bytes));
                    kept_lines.extend(
                        kept.iter().map(|dir| format!("  {}  files of tasks, possibly the only copy", describe(dir))),
                    );
                }
                Err(error) => lines.push(format!("{host}: {}", error.reason)),
            }
        }
        let (removed, kept) = if self.is_dry_run { ("would remove", "would keep") } else { ("removed", "kept") };
        let uncounted = if self.has_discarded_results { ", plus the discarded results on the hosts" } else { "" };
        lines.push(format!("{removed}: {}{uncounted}", human_size(removed_bytes)));
        if !kept_lines.is_empty() {
            lines.push(format!("{kept}:"));
            lines.append(&mut kept_lines);
        }
        lines.join("\n") + "\n"
    }

    pub(super) fn to_json(&self) -> Value {
        let removed_batches = self.removed_batches.iter().map(|RemovedBatch { batch, total_bytes, state }| {
            json!({ "batch": batch.id.as_str(), "name": name_of(batch), "state": state.as_str(), "bytes": total_bytes })
        });
        let kept_batches = self
            .kept_batches
            .iter()
            .map(|(batch, reasons)| json!({ "batch": batch.id.as_str(), "name": name_of(batch), "reasons": reasons }));
        let records = self.removed_records.iter().map(|RecordFile { batch_file, size_bytes, .. }| {
            json!({ "file": batch_file.to_string_lossy(), "bytes": size_bytes })
        });
        let dirs = |dirs: &[(String, u64)]| -> Value {
            dirs.iter().map(|(path, bytes)| json!({ "path": path, "bytes": bytes })).collect()
        };
        let hosts = self.hosts.iter().map(|(host, result)| match result {
            Ok(HostLeftovers { caches: CleanedCaches { removed, kept }, pods }) => {
                json!({ "host": host, "caches": dirs(removed), "kept": dirs(kept), "pods": pods, "reason": null })
            }
            Err(error) => json!({ "host": host, "caches": [], "kept": [], "pods": [], "reason": error.reason }),
        });
        json!({
            "dry_run": self.is_dry_run,
            "batches": removed_batches.collect::<Value>(),
            "kept": kept_batches.collect::<Value>(),
            "records": records.collect::<Value>(),
            "hosts": hosts.collect::<Value>(),
        })
    }
}

fn name_of(batch: &StoredBatch) -> Option<&str> {
    batch.header.as_ref().map(|header| header.name.as_str())
}

/// States why a batch was kept, and how to get what it holds.
fn explain(reason: KeepReason, batch: &StoredBatch) -> String {
    match reason {
        KeepReason::Running => "running".to_owned(),
        KeepReason::Interrupted => format!("interrupted; resume with: {}", batch.command("resume")),
        KeepReason::Detached => format!(
            "still on its hosts; download with: {}; or discard once finished with: {}",
            batch.command("attach"),
            batch.command("clean --discard")
        ),
        KeepReason::UnreadOutput => format!("unread output; print with: {}", batch.command("attach")),
        KeepReason::UnprintedOutput => format!("unprinted output; print with: {}", batch.command("resume")),
        KeepReason::UnfetchedFiles => format!("unfetched files; download with: {}", batch.command("fetch")),
        KeepReason::Backups => {
            format!("backups of replaced files in {}", printable(&batch.path.join(REPLACED_DIR).to_string_lossy()))
        }
        KeepReason::RemoteCopy => "a host that was unreachable may still have a copy".to_owned(),
    }
}
