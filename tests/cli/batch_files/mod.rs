//! Tests of `titan batch`: batch files, pipelines, reuse and services.

mod batch_file;
mod many_jobs;
mod reuse;

#[cfg(target_os = "linux")]
mod examples;
#[cfg(target_os = "linux")]
mod pipeline_oracle;
#[cfg(target_os = "linux")]
mod pipelines;
#[cfg(target_os = "linux")]
mod rolling_update;
#[cfg(target_os = "linux")]
mod services;
