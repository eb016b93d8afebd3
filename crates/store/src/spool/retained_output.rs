//! Retains each attempt's stdout and stderr for `titan logs`, once its result is no longer needed in the [`Spool`].
//!
//! A small result stays in the pack file that it shares with other results, including any output files that it
//! contains. Of a large result, only stdout and stderr are retained, in a file that is named after the attempt. A
//! stream that exceeds its limit keeps its start and its end, with a line between them that marks the gap.

use std::fs::{self, File};
use std::io::{self, BufReader, Cursor, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use titan_fs::{create_private_dir_all, create_private_file, error_with_path};
use titan_proto::capture::{CaptureChannel, HEADER_BYTES, encode_header, parse_header};
use titan_proto::id::{AttemptId, TaskId};

use super::packs::{self, MAX_SMALL_RESULT_BYTES};
use super::{RETAINED_DIR, Spool, StoredResult, batch_spool};
use crate::disk_share::DiskShare;

/// Limit on the output that one process retains for completed attempts. All other attempts have a separate budget of
/// the same size, so that the output of a failure is available however much the other tasks have printed.
const BUDGET_BYTES: u64 = 256 << 20;
/// A stream may use the unused part of the first half of its budget, divided by this number. That is 8 MiB at first.
const STREAM_SHARE_DIVISOR: u64 = 16;
/// Limit on one stream once the first half of its budget is used.
const MIN_STREAM_LIMIT_BYTES: u64 = 4 << 10;
/// A shorter gap is not worth its marker.
const MIN_GAP_BYTES: u64 = 256;
/// Even a tiny file occupies a disk block.
const MIN_FILE_BYTES: u64 = 4 << 10;

/// File name prefix for the output of an attempt. The attempt ID follows.
const ATTEMPT_FILE_PREFIX: &str = "attempt-";

/// Selects the budget of an attempt's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputClass {
    Completed,
    Unsuccessful,
    /// The output was not printed, so there is no other copy. It has no limit.
    Unprinted,
}

/// The directory of a batch's retained output, and how much this process has put there.
#[derive(Debug)]
pub(super) struct RetainedOutput {
    dir: PathBuf,
    /// Indexed by [`OutputClass`].
    used_bytes: [AtomicU64; 3],
    /// Caps the budgets. It is measured on first use, because most spools retain nothing.
    disk_share: OnceLock<DiskShare>,
}

impl RetainedOutput {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, used_bytes: Default::default(), disk_share: OnceLock::new() }
    }

    /// Returns the current limit on one stream, or `None` if the budget is used up.
    fn stream_limit_bytes(&self, class: OutputClass) -> Option<u64> {
        if class == OutputClass::Unprinted {
            return Some(u64::MAX);
        }
        let used_bytes = self.used_bytes[class as usize].load(Ordering::Relaxed);
        let disk_share = self.disk_share.get_or_init(|| DiskShare::measure(titan_fs::parent_dir(&self.dir)));
        let budget_bytes = disk_share.cap(BUDGET_BYTES);
        let share_bytes = (budget_bytes / 2).saturating_sub(used_bytes) / STREAM_SHARE_DIVISOR;
        (used_bytes < budget_bytes).then_some(share_bytes.max(MIN_STREAM_LIMIT_BYTES))
    }

    fn charge(&self, class: OutputClass, bytes: u64) {
        self.used_bytes[class as usize].fetch_add(bytes, Ordering::Relaxed);
    }

    /// Writes `output` to a file. It appears atomically, because another process may be reading the attempt's output.
    fn write(&self, path: &Path, output: &[u8], class: OutputClass) -> io::Result<()> {
        self.charge(class, MIN_FILE_BYTES.max(output.len() as u64));
        create_private_dir_all(&self.dir)?;
        titan_fs::replace_file(path, output)
    }
}

impl Spool {
    /// Removes a task's result, and retains its output as far as the budget allows. `attempt` is the attempt that
    /// produced the result, if it is known.
    pub fn remove_and_retain(&self, task: TaskId, attempt: Option<AttemptId>, class: OutputClass) {
        // The commit of a completed task has removed its content files.
        if class != OutputClass::Completed
            && let Some(attempt) = attempt
        {
            self.remove_content_files(attempt);
        }
        let retains_output = self.packs().retains_output;
        if retains_output && let Some(limit_bytes) = self.retained.stream_limit_bytes(class) {
            let packed_bytes = self.packs().release_task_result(task, /* should_retain */ true);
            match packed_bytes {
                Some(size_bytes) => return self.retained.charge(class, size_bytes),
                None => {
                    // Retention is best effort, but the only copy stays in the spool, where `titan logs` finds it too.
                    if self.retain_task_file(task, attempt, class, limit_bytes).is_err()
                        && class == OutputClass::Unprinted
                    {
                        return;
                    }
                }
            }
        }
        self.remove(task);
    }

    fn retain_task_file(
        &self,
        task: TaskId,
        attempt: Option<AttemptId>,
        class: OutputClass,
        limit_bytes: u64,
    ) -> io::Result<()> {
        let path = self.task_file_path(task);
        let mut result = StoredResult::OnDisk(File::open(&path)?);
        let layout = OutputLayout::measure(&mut result)?;
        let dir = &self.retained.dir;
        let retained_path = attempt.map_or_else(|| dir.join(task.to_string()), |attempt| attempt_path(dir, attempt));
        let is_complete = layout.gaps(limit_bytes).iter().all(Range::is_empty);
        if is_complete && layout.files_offset.is_none() {
            self.retained.charge(class, result.stored_bytes()?);
            return create_private_dir_all(dir).and_then(|()| fs::rename(path, retained_path));
        }
        // Without a limit, the output may not fit in memory.
        if let Some(output_bytes) =
            layout.files_offset.filter(|offset| is_complete && *offset > BUDGET_BYTES / STREAM_SHARE_DIVISOR)
        {
            create_private_dir_all(dir)?;
            let partial_path = retained_path.with_added_extension("new");
            result.rewind()?;
            io::copy(&mut result.take(output_bytes), &mut create_private_file(&partial_path)?)?;
            return fs::rename(partial_path, retained_path);
        }
        let output = extract_output(&mut result, &layout.gaps(limit_bytes))?;
        match attempt {
            _ if output.is_empty() => Ok(()),
            Some(attempt) if output.len() <= MAX_SMALL_RESULT_BYTES => {
                self.retained.charge(class, output.len() as u64);
                self.packs().add_retained(attempt, &output)
            }
            _ => self.retained.write(&retained_path, &output, class),
        }
    }

    /// Removes the result of a task that runs again, and retains it as the output of the earlier `attempt`.
    pub fn remove_superseded(&self, task: TaskId, attempt: Option<AttemptId>) {
        self.remove_and_retain(task, attempt, OutputClass::Unsuccessful);
        // Output that is named after its task must not pass for that of the next attempt.
        let task_path = self.retained.dir.join(task.to_string());
        let _ = match attempt {
            Some(attempt) => fs::rename(task_path, attempt_path(&self.retained.dir, attempt)),
            None => fs::remove_file(task_path),
        };
    }

    /// Retains the output of an attempt whose result is about to be discarded, because the attempt was retried,
    /// interrupted or lost. This is best effort, so errors are ignored.
    pub fn retain_discarded(&self, attempt: AttemptId, mut result: StoredResult) {
        let class = OutputClass::Unsuccessful;
        let Some(limit_bytes) = self.retained.stream_limit_bytes(class) else { return };
        if !self.packs().retains_output {
            return;
        }
        let output = OutputLayout::measure(&mut result)
            .and_then(|layout| extract_output(&mut result, &layout.gaps(limit_bytes)));
        if let Some(output) = output.ok().filter(|output| !output.is_empty()) {
            let _ = self.retained.write(&attempt_path(&self.retained.dir, attempt), &output, class);
        }
    }
}

/// What a result consists of.
struct OutputLayout {
    /// The lengths of stdout and stderr.
    stream_bytes: [u64; 2],
    /// Where the output files start, if there are any.
    files_offset: Option<u64>,
}

impl OutputLayout {
    fn measure(result: &mut StoredResult) -> io::Result<Self> {
        let mut stream_bytes = [0; 2];
        let files_offset = walk_output(result, &mut |channel, length, reader| {
            stream_bytes[stream_index(channel)] += length;
            reader.seek_relative(length as i64)
        })?;
        Ok(Self { stream_bytes, files_offset })
    }

    /// Returns the parts of stdout and stderr that exceed the limit. They are empty if a stream fits.
    fn gaps(&self, limit_bytes: u64) -> [Range<u64>; 2] {
        let half_bytes = limit_bytes / 2;
        self.stream_bytes.map(|length| {
            if length < limit_bytes.saturating_add(MIN_GAP_BYTES) { 0..0 } else { half_bytes..length - half_bytes }
        })
    }
}

fn stream_index(channel: CaptureChannel) -> usize {
    usize::from(channel == CaptureChannel::Stderr)
}

/// Receives the channel and the length of a record, and must read or skip its data.
type RecordVisitor<'a> = &'a mut dyn FnMut(CaptureChannel, u64, &mut BufReader<&mut StoredResult>) -> io::Result<()>;

/// Visits the stdout and stderr records of a result. The last one may be incomplete. Returns the offset of the
/// output files, if any follow them.
fn walk_output(result: &mut StoredResult, visit: RecordVisitor<'_>) -> io::Result<Option<u64>> {
    let total_bytes = result.stored_bytes()?;
    let mut remaining_bytes = total_bytes;
    result.rewind()?;
    let mut reader = BufReader::with_capacity(4 << 10, result);
    while let Some(data_bytes) = remaining_bytes.checked_sub(HEADER_BYTES as u64) {
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header)?;
        let (channel, length) = parse_header(header).ok_or(io::ErrorKind::InvalidData)?;
        if channel.is_for_files() {
            return Ok(Some(total_bytes - remaining_bytes));
        }
        let length = data_bytes.min(length.into());
        visit(channel, length, &mut reader)?;
        remaining_bytes = data_bytes - length;
    }
    Ok(None)
}

/// Returns the stdout and stderr records of a result, with a marker in place of each stream's gap.
fn extract_output(result: &mut StoredResult, gaps: &[Range<u64>; 2]) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    let mut positions = [0; 2];
    walk_output(result, &mut |channel, length, reader| {
        let gap = &gaps[stream_index(channel)];
        let start = positions[stream_index(channel)];
        let end = start + length;
        positions[stream_index(channel)] = end;
        let [gap_start, gap_end] = [gap.start, gap.end].map(|position| position.clamp(start, end));
        append_record(&mut output, channel, reader, gap_start - start)?;
        if !gap.is_empty() && (start..end).contains(&gap.start) {
            let marker = format!("\n[titan: {} bytes omitted]\n", gap.end - gap.start);
            append_record(&mut output, channel, &mut marker.as_bytes(), marker.len() as u64)?;
        }
        reader.seek_relative((gap_end - gap_start) as i64)?;
        append_record(&mut output, channel, reader, end - gap_end)
    })?;
    Ok(output)
}

fn append_record(output: &mut Vec<u8>, channel: CaptureChannel, data: &mut dyn Read, length: u64) -> io::Result<()> {
    if length > 0 {
        output.extend_from_slice(&encode_header(channel, length as u32));
        data.take(length).read_to_end(output)?;
    }
    Ok(())
}

fn attempt_path(retained_dir: &Path, attempt: AttemptId) -> PathBuf {
    retained_dir.join(format!("{ATTEMPT_FILE_PREFIX}{attempt}"))
}

/// Opens or creates the file of an attempt's output, to append whole records to it.
pub fn open_for_appending(batch_dir: &Path, attempt: AttemptId) -> io::Result<File> {
    let dir = batch_dir.join(RETAINED_DIR);
    create_private_dir_all(&dir)?;
    let path = attempt_path(&dir, attempt);
    File::options().create(true).append(true).mode(0o600).open(&path).map_err(|error| error_with_path(&path, &error))
}

/// Removes the file of [`open_for_appending`], if it exists.
pub fn remove(batch_dir: &Path, attempt: AttemptId) -> io::Result<()> {
    match fs::remove_file(attempt_path(&batch_dir.join(RETAINED_DIR), attempt)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Opens the output of an attempt, wherever it is, for [`super::for_each_output_record`]. The output of a running
/// attempt may still grow.
///
/// `owner` is the attempt's task, if the attempt produced the task's current result.
pub fn open(batch_dir: &Path, attempt: Option<AttemptId>, owner: Option<TaskId>) -> Option<StoredResult> {
    let spool = batch_spool(batch_dir);
    let dir = &spool.retained.dir;
    // Output moves through these files in this order, so it is found even if it moves meanwhile.
    let paths = [
        attempt.map(|attempt| spool.attempt_file_path(attempt)),
        owner.map(|task| spool.task_file_path(task)),
        attempt.map(|attempt| attempt_path(dir, attempt)),
    ];
    let open_file = |path: PathBuf| File::open(path).ok().map(StoredResult::OnDisk);
    let open_packed = || Some(StoredResult::InMemory(Cursor::new(packs::find_result(dir, attempt?)?)));
    // Formats up to 3 name the output of a final attempt after its task.
    let open_by_task = || open_file(dir.join(owner?.to_string()));
    paths.into_iter().flatten().find_map(open_file).or_else(open_packed).or_else(open_by_task)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use proptest::prelude::*;
    use titan_proto::id::{Epoch, JobId};

    use super::super::for_each_output_record;
    use super::*;

    const TASK: TaskId = TaskId { job: JobId(0), index: 0 };

    fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    fn encode(records: &[(CaptureChannel, Vec<u8>)]) -> Vec<u8> {
        let encode_record =
            |(channel, data): &(_, Vec<u8>)| [&encode_header(*channel, data.len() as u32)[..], data].concat();
        records.iter().flat_map(encode_record).collect()
    }

    fn decode(result: StoredResult) -> [Vec<u8>; 2] {
        let mut streams = [Vec::new(), Vec::new()];
        for_each_output_record(result, |channel, bytes| streams[stream_index(channel)].write_all(bytes).map(|()| true))
            .unwrap();
        streams
    }

    fn in_memory(bytes: Vec<u8>) -> StoredResult {
        StoredResult::InMemory(Cursor::new(bytes))
    }

    /// Stores a result that has `fill` on stdout, repeated for 64 KiB, as that of [`TASK`].
    fn store_large_result(spool: &Spool, fill: u8) {
        spool.create_dir().unwrap();
        spool.enable_output_retention();
        fs::write(spool.task_file_path(TASK), encode(&[(CaptureChannel::Stdout, vec![fill; 64 << 10])])).unwrap();
    }

    proptest! {
        #[test]
        fn long_stream_keeps_start_and_end(
            records in proptest::collection::vec((any::<bool>(), proptest::collection::vec(any::<u8>(), 0..300)), 0..12),
            half_bytes in 1..400_usize,
            torn_bytes in 0..20_usize,
        ) {
            let channel = |is_stdout| if is_stdout { CaptureChannel::Stdout } else { CaptureChannel::Stderr };
            let records: Vec<_> = records.into_iter().map(|(is_stdout, data)| (channel(is_stdout), data)).collect();
            let mut bytes = encode(&records);
            bytes.truncate(bytes.len().saturating_sub(torn_bytes));
            let expected = decode(in_memory(bytes.clone())).map(|stream| match stream.len().checked_sub(2 * half_bytes) {
                Some(gap_bytes @ 256..) => {
                    let marker = format!("\n[titan: {gap_bytes} bytes omitted]\n");
                    [&stream[..half_bytes], marker.as_bytes(), &stream[stream.len() - half_bytes..]].concat()
                }
                _ => stream,
            });
            let mut result = in_memory(bytes);
            let gaps = OutputLayout::measure(&mut result).unwrap().gaps(2 * half_bytes as u64);
            prop_assert_eq!(decode(in_memory(extract_output(&mut result, &gaps).unwrap())), expected);
        }
    }

    fn retained_output_on_disk(free_bytes: u64) -> RetainedOutput {
        let disk_share = DiskShare::of_free_bytes(free_bytes).into();
        RetainedOutput { disk_share, ..RetainedOutput::new(PathBuf::new()) }
    }

    #[test]
    fn retained_output_leaves_most_of_small_disk_free() {
        let retained = retained_output_on_disk(320 << 20);
        let mut retained_bytes = 0;
        while let Some(limit_bytes) = retained.stream_limit_bytes(OutputClass::Completed) {
            retained.charge(OutputClass::Completed, limit_bytes);
            retained_bytes += limit_bytes;
        }
        assert_eq!(retained_bytes >> 20, 20);
    }

    #[test]
    fn limit_shrinks_as_budget_is_used() {
        let retained = retained_output_on_disk(u64::MAX);
        let limits = [0, 64 << 20, 64 << 20, 128 << 20].map(|bytes| {
            retained.charge(OutputClass::Completed, bytes);
            retained.stream_limit_bytes(OutputClass::Completed)
        });
        assert_eq!(limits, [Some(8 << 20), Some(4 << 20), Some(4 << 10), None]);
        assert_eq!(retained.stream_limit_bytes(OutputClass::Unsuccessful), Some(8 << 20));
    }

    #[test]
    fn each_attempt_keeps_its_own_output() {
        let temp_dir = tempfile::tempdir().unwrap();
        let spool = batch_spool(temp_dir.path());
        let first_byte =
            |number, owner| open(temp_dir.path(), Some(attempt(number)), owner).map(|result| decode(result)[0][0]);
        store_large_result(&spool, b'1');
        spool.remove_and_retain(TASK, None, OutputClass::Unsuccessful);
        assert_eq!(first_byte(1, Some(TASK)), Some(b'1'));
        spool.remove_superseded(TASK, Some(attempt(1)));
        assert_eq!(first_byte(2, Some(TASK)), None, "the second attempt has printed nothing");
        store_large_result(&spool, b'2');
        spool.remove_superseded(TASK, Some(attempt(2)));
        store_large_result(&spool, b'3');
        assert_eq!([first_byte(1, None), first_byte(2, None), first_byte(3, Some(TASK))], b"123".map(Some));
    }
}
