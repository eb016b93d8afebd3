//! Tests of `titan map`: its values, tables and options, and its compatibility with GNU parallel.

mod add;
mod joblog;
mod many_values;
mod map;
mod tables;

#[cfg(target_os = "linux")]
mod gnu_parallel;
#[cfg(target_os = "linux")]
mod map_options;
#[cfg(target_os = "linux")]
mod placeholders;
mod split;
