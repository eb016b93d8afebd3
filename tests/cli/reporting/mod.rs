//! Tests of what titan shows about a batch: output, progress, status, logs, JSON and reports.

mod dot;
mod export_columns;

#[cfg(target_os = "linux")]
mod agreement;
#[cfg(target_os = "linux")]
mod default_batch;
#[cfg(target_os = "linux")]
mod diagnostics;
#[cfg(target_os = "linux")]
mod displays;
#[cfg(target_os = "linux")]
mod follow;
#[cfg(target_os = "linux")]
mod json;
#[cfg(target_os = "linux")]
mod live_page;
#[cfg(target_os = "linux")]
mod output;
#[cfg(target_os = "linux")]
mod progress;
#[cfg(target_os = "linux")]
mod reading;
#[cfg(target_os = "linux")]
mod report;
#[cfg(target_os = "linux")]
mod tasks;
