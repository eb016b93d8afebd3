//! Spreads the system calls for many files over a few threads.

use std::{panic, thread};

use titan_platform::machine;

/// Minimum number of files for which starting threads saves time.
const MIN_PARALLEL_FILES: usize = 256;
const MAX_THREADS: u32 = 4;

/// Calls `process` on consecutive chunks of `items`, and returns the results in order. `file_count` estimates how many
/// files the calls access in total.
///
/// The calling thread processes the first chunk, and any for which no thread can be started.
pub fn map_chunks<T: Sync, R: Send>(items: &[T], file_count: usize, process: impl Fn(&[T]) -> R + Sync) -> Vec<R> {
    let thread_count = if file_count < MIN_PARALLEL_FILES { 1 } else { machine::cores().min(MAX_THREADS) as usize };
    map_chunks_on(thread_count, items, process)
}

/// Calls `process` on each item, with one thread for each core, and returns the results in order.
pub fn map_parallel<'a, T: Sync, R: Send>(items: &'a [T], process: impl Fn(&'a T) -> R + Sync) -> Vec<R> {
    let process_chunk = |chunk: &'a [T]| chunk.iter().map(&process).collect::<Vec<R>>();
    map_chunks_on(machine::cores().max(1) as usize, items, process_chunk).into_iter().flatten().collect()
}

fn map_chunks_on<'a, T: Sync, R: Send>(
    thread_count: usize,
    items: &'a [T],
    process: impl Fn(&'a [T]) -> R + Sync,
) -> Vec<R> {
    let mut chunks = items.chunks(items.len().div_ceil(thread_count).max(1));
    let first_chunk = chunks.next();
    thread::scope(|scope| {
        let threads: Vec<_> =
            chunks.map(|chunk| (chunk, thread::Builder::new().spawn_scoped(scope, || process(chunk)))).collect();
        let other_results = threads.into_iter().map(|(chunk, thread)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload)),
            Err(_) => process(chunk),
        });
        first_chunk.map(&process).into_iter().chain(other_results).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_cover_all_items_in_order() {
        for (item_count, file_count) in [(0, 0), (0, 999), (1, 999), (7, 7), (999, 999)] {
            let items: Vec<u32> = (0..item_count).collect();
            assert_eq!(map_chunks(&items, file_count, <[u32]>::to_vec).concat(), items);
        }
    }
}
