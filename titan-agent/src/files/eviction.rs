//! Evicts Titan's caches from a disk that fills up, so that they do not make a task fail.
//!
//! Titan cannot repeat a task's own write, so it keeps *headroom*: while a disk has less than 1 GiB free, each cache on
//! it shrinks to a small share of the free space. A write of Titan's own that fails nevertheless is repeated after a
//! further eviction, which also covers quotas.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use titan_blobs::download::SpaceReclaimer;
use titan_blobs::pins::BlobPin;
use titan_blobs::store;
use titan_fs::private_dir;
use titan_platform::errors::is_disk_full;
use titan_platform::sync::lock;

use super::caches::Cache;
use super::pool::WorkspacePool;

/// A disk with less free space than this is *low* on space.
const HEADROOM_BYTES: u64 = 1 << 30;
/// A disk that is low on space must have this many free bytes for each unused byte in a cache.
const FREE_BYTES_PER_CACHED_BYTE: u64 = 8;
/// A disk with less free space than this counts as full.
const FULL_DISK_BYTES: u64 = 256 << 10;
/// The free space that each free inode stands for, so that a shortage of inodes counts as one of space.
const BYTES_PER_INODE: u64 = 64 << 10;
/// A smaller write does not make Titan check the free space early.
const MIN_ANNOUNCED_BYTES: u64 = 1 << 20;

/// The assumed maximum rate at which a disk fills, which determines the time until the next check.
const MAX_FILL_BYTES_PER_S: f64 = 4e9;
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Listing a large cache is slow, so checks take at most this long, plus [`CHECK_TIME_SHARE`] of the time.
const CHECK_TIME_ALLOWANCE: Duration = Duration::from_secs(2);
const CHECK_TIME_SHARE: f64 = 0.05;

/// How long executables and environments must have been idle to be evicted for headroom, and after a failure.
const MIN_IDLE_TIME_FOR_HEADROOM: Duration = Duration::from_hours(24);
const MIN_IDLE_TIME_AFTER_FAILURE: Duration = Duration::from_hours(1);

/// The space on one file system.
#[derive(Debug, Clone, Copy)]
struct DiskSpace {
    free_bytes: u64,
    /// Identifies the disk. Unlike the device number, it is the same for all subvolumes.
    total_blocks: u64,
}

impl DiskSpace {
    fn of(dir: &Path) -> Option<Self> {
        let stats = rustix::fs::statvfs(dir).ok().filter(|stats| stats.f_blocks > 0)?;
        // A file system without a limit on inodes reports none.
        let inode_bytes = if stats.f_files == 0 { u64::MAX } else { stats.f_favail.saturating_mul(BYTES_PER_INODE) };
        let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize).min(inode_bytes);
        Some(Self { free_bytes, total_blocks: stats.f_blocks })
    }
}

/// Returns true if the disk of `dir` keeps its headroom after `size_bytes` are cached on it.
pub(crate) fn has_room_to_cache(dir: &Path, size_bytes: u64) -> bool {
    let headroom_bytes = HEADROOM_BYTES.min(size_bytes.saturating_mul(FREE_BYTES_PER_CACHED_BYTE));
    DiskSpace::of(dir).is_none_or(|disk| disk.free_bytes >= size_bytes.saturating_add(headroom_bytes))
}

/// What a failed task has reported about disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReportedShortage {
    None,
    DiskFull,
    QuotaExceeded,
}

#[derive(Debug, Clone, Copy)]
enum EvictionCause {
    /// A routine check, before `needed_bytes` are written.
    Headroom { needed_bytes: u64 },
    /// Titan could not write `needed_bytes` to `disk`.
    WriteFailed { disk: Option<DiskSpace>, needed_bytes: u64 },
    /// A task has failed. It is unknown which disk it wrote to, and how much it needs.
    TaskFailed(ReportedShortage),
}

impl EvictionCause {
    fn concerns(self, cache_disk: DiskSpace) -> bool {
        match self {
            Self::Headroom { needed_bytes } => cache_disk.free_bytes.saturating_sub(needed_bytes) < HEADROOM_BYTES,
            Self::WriteFailed { disk, .. } => disk.is_none_or(|disk| disk.total_blocks == cache_disk.total_blocks),
            Self::TaskFailed(shortage) => shortage != ReportedShortage::None || cache_disk.free_bytes < FULL_DISK_BYTES,
        }
    }

    /// Returns how much to evict from a cache with `unused_bytes`, after other caches have given up `evicted_bytes`.
    fn excess_bytes(self, free_bytes: u64, unused_bytes: u64, evicted_bytes: u64) -> u64 {
        let required_free_bytes = unused_bytes.saturating_mul(FREE_BYTES_PER_CACHED_BYTE);
        match self {
            Self::Headroom { needed_bytes } => {
                let shortfall = |goal: u64| goal.saturating_add(needed_bytes).saturating_sub(free_bytes);
                // Each evicted byte both lowers the required free space and adds to the actual one.
                shortfall(HEADROOM_BYTES).min(shortfall(required_free_bytes).div_ceil(FREE_BYTES_PER_CACHED_BYTE + 1))
            }
            Self::WriteFailed { needed_bytes, .. } => {
                needed_bytes.saturating_add(HEADROOM_BYTES).saturating_sub(evicted_bytes)
            }
            // The task must have meant another disk if the cache makes little difference to this one.
            Self::TaskFailed(ReportedShortage::DiskFull) if free_bytes >= HEADROOM_BYTES.max(required_free_bytes) => 0,
            Self::TaskFailed(_) => u64::MAX,
        }
    }
}

/// A point in the history of a [`CacheEvictor`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct EvictionMark {
    evictions: u64,
    full_disk_evictions: u64,
}

/// Evicts from all caches of this user on this host.
#[derive(Debug)]
pub struct CacheEvictor {
    /// The agent's scratch directories, which may hold blob stores.
    scratch_dirs: Vec<PathBuf>,
    /// The agent's task directories. The idle ones are a cache.
    pub(crate) workspace_pool: Arc<WorkspacePool>,
    /// Protects blobs that will probably be needed again, until something fails for lack of space.
    spare_pin: Mutex<Option<Arc<BlobPin>>>,
    /// Locked during each eviction.
    schedule: Mutex<CheckSchedule>,
    /// Number of times that a cache has shrunk.
    evictions: AtomicU64,
    /// Number of those times at which its disk was full.
    full_disk_evictions: AtomicU64,
}

#[derive(Debug)]
struct CheckSchedule {
    created_at: Instant,
    total_check_time: Duration,
    next_check_at: Instant,
    is_any_disk_low: bool,
}

impl CacheEvictor {
    /// Creates an evictor for the host cache, and for the blob stores in `scratch_dirs`.
    pub fn new(scratch_dirs: Vec<PathBuf>) -> Self {
        let now = Instant::now();
        let schedule = CheckSchedule {
            created_at: now,
            total_check_time: Duration::ZERO,
            next_check_at: now,
            is_any_disk_low: false,
        };
        Self {
            scratch_dirs,
            workspace_pool: Arc::default(),
            spare_pin: Mutex::default(),
            schedule: Mutex::new(schedule),
            evictions: AtomicU64::new(0),
            full_disk_evictions: AtomicU64::new(0),
        }
    }

    pub(crate) fn mark(&self) -> EvictionMark {
        EvictionMark {
            evictions: self.evictions.load(Ordering::Relaxed),
            full_disk_evictions: self.full_disk_evictions.load(Ordering::Relaxed),
        }
    }

    /// Replaces the pin that holds until something fails for lack of space.
    pub(crate) fn set_spare_pin(&self, pin: Option<Arc<BlobPin>>) {
        *lock(&self.spare_pin) = pin;
    }

    /// Makes room for `needed_bytes` and the headroom. Returns true if it has evicted anything.
    pub fn keep_headroom(&self, needed_bytes: u64) -> bool {
        let mut schedule = lock(&self.schedule);
        let is_due =
            schedule.is_any_disk_low || needed_bytes >= MIN_ANNOUNCED_BYTES || Instant::now() >= schedule.next_check_at;
        is_due && self.check(&mut schedule, needed_bytes)
    }

    /// Restores the headroom if a check is due. Returns the time until the next call.
    pub(crate) fn poll(&self) -> Duration {
        let Ok(mut schedule) = self.schedule.try_lock() else { return MIN_CHECK_INTERVAL };
        if Instant::now() >= schedule.next_check_at {
            self.check(&mut schedule, 0);
        }
        schedule.next_check_at.saturating_duration_since(Instant::now()).max(MIN_CHECK_INTERVAL)
    }

    fn check(&self, schedule: &mut CheckSchedule, needed_bytes: u64) -> bool {
        let started_at = Instant::now();
        if schedule.total_check_time > CHECK_TIME_ALLOWANCE + schedule.created_at.elapsed().mul_f64(CHECK_TIME_SHARE) {
            return false;
        }
        let mark = self.mark();
        let free_bytes = self.evict(EvictionCause::Headroom { needed_bytes });
        let spare_bytes = free_bytes.saturating_sub(needed_bytes).saturating_sub(HEADROOM_BYTES);
        let time_until_low = Duration::from_secs_f64(spare_bytes as f64 / MAX_FILL_BYTES_PER_S);
        schedule.next_check_at = started_at + time_until_low.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL);
        schedule.is_any_disk_low = spare_bytes == 0;
        let has_evicted = self.mark().evictions != mark.evictions;
        if !has_evicted {
            schedule.total_check_time += started_at.elapsed();
        }
        has_evicted
    }

    /// Runs `write`, and repeats it while it fails for lack of space and a cache on the disk of `path` shrinks.
    ///
    /// # Errors
    /// The last call of `write` has failed.
    pub(crate) fn retry_if_full<T>(&self, path: &Path, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut mark = self.mark();
        loop {
            let result = write();
            if !result.as_ref().is_err_and(is_disk_full) || !self.evict_for_write(path, 0, &mut mark) {
                return result;
            }
        }
    }

    /// Evicts because `needed_bytes` could not be written at `path`. Returns true if any thread has evicted something
    /// since `mark`, and advances the mark.
    pub(crate) fn evict_for_write(&self, path: &Path, needed_bytes: u64, mark: &mut EvictionMark) -> bool {
        let _schedule = lock(&self.schedule);
        self.evict(EvictionCause::WriteFailed { disk: path.ancestors().find_map(DiskSpace::of), needed_bytes });
        std::mem::replace(mark, self.mark()).evictions != mark.evictions
    }

    /// Evicts because a task that started at `mark` has failed. Returns true if the task has probably lacked space that
    /// a cache has given up since.
    pub(crate) fn evict_for_task(&self, shortage: ReportedShortage, mark: EvictionMark) -> bool {
        let _schedule = lock(&self.schedule);
        self.evict(EvictionCause::TaskFailed(shortage));
        match shortage {
            ReportedShortage::None => self.mark().full_disk_evictions != mark.full_disk_evictions,
            ReportedShortage::DiskFull | ReportedShortage::QuotaExceeded => self.mark().evictions != mark.evictions,
        }
    }

    /// Evicts from each cache what `cause` requires. Returns the lowest free space that the disk of any cache had.
    fn evict(&self, cause: EvictionCause) -> u64 {
        let scratch_stores =
            self.scratch_dirs.iter().filter(|dir| private_dir::is_private(dir)).map(|dir| dir.join("blobs"));
        let mut min_free_bytes = u64::MAX;
        let mut evicted_bytes: u64 = 0;
        for cache in Cache::all(&self.workspace_pool, store::persistent_dir().into_iter().chain(scratch_stores)) {
            let Some(disk) = DiskSpace::of(&cache.dir) else { continue };
            min_free_bytes = min_free_bytes.min(disk.free_bytes);
            if cause.concerns(disk) {
                evicted_bytes = evicted_bytes.saturating_add(self.shrink(&cache, cause, disk, evicted_bytes));
            }
        }
        min_free_bytes
    }

    /// Evicts the least recently used entries of one cache, and returns their size.
    fn shrink(&self, cache: &Cache<'_>, cause: EvictionCause, disk: DiskSpace, earlier_bytes: u64) -> u64 {
        let unused = if let EvictionCause::Headroom { .. } = cause {
            cache.list_unused(MIN_IDLE_TIME_FOR_HEADROOM)
        } else {
            self.set_spare_pin(None);
            cache.list_unused(MIN_IDLE_TIME_AFTER_FAILURE)
        };
        let unused_bytes = unused.entries.iter().fold(0, |total: u64, entry| total.saturating_add(entry.size_bytes));
        let excess_bytes = cause.excess_bytes(disk.free_bytes, unused_bytes, earlier_bytes);
        let mut evicted_bytes: u64 = 0;
        for entry in &unused.entries {
            if evicted_bytes < excess_bytes && cache.remove(entry) {
                evicted_bytes = evicted_bytes.saturating_add(entry.size_bytes);
            }
        }
        if evicted_bytes > 0 {
            self.evictions.fetch_add(1, Ordering::Relaxed);
            self.full_disk_evictions.fetch_add(u64::from(disk.free_bytes < FULL_DISK_BYTES), Ordering::Relaxed);
        }
        evicted_bytes
    }
}

/// Spawns a thread that keeps the headroom until this process exits.
pub fn spawn_monitor() {
    let evictor = CacheEvictor::new(Vec::new());
    // Without a thread to spare, only agents keep the headroom.
    let _ = thread::Builder::new().name("disk".to_owned()).spawn(move || {
        loop {
            thread::sleep(evictor.poll());
        }
    });
}

/// Evicts caches on behalf of a downloader.
#[derive(Debug)]
pub struct DownloadReclaimer {
    evictor: Arc<CacheEvictor>,
    mark: EvictionMark,
}

impl DownloadReclaimer {
    /// Creates a reclaimer that uses `evictor`.
    pub fn new(evictor: Arc<CacheEvictor>) -> Self {
        Self { mark: evictor.mark(), evictor }
    }
}

impl SpaceReclaimer for DownloadReclaimer {
    fn reclaim(&mut self, dir: &Path, needed_bytes: u64) -> bool {
        self.evictor.evict_for_write(dir, needed_bytes, &mut self.mark)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn cache_shrinks_until_the_disk_has_headroom_or_the_cache_is_small() {
        // The free space, the size of the next write, the size of the cache, and how much of it goes.
        for (free, needed, unused, expected) in
            [(2_000, 0, 9_000, 0), (1_000, 0, 9_000, 24), (2_000, 3_000, 9_000, 2_024), (80, 0, 10, 0), (0, 0, 9, 8)]
        {
            let cause = EvictionCause::Headroom { needed_bytes: needed * MIB };
            assert_eq!(cause.excess_bytes(free * MIB, unused * MIB, 0), expected * MIB, "{free} {needed} {unused}");
        }
    }

    #[test]
    fn task_that_reports_a_full_disk_spares_a_small_cache_on_a_large_disk() {
        let evicts =
            |shortage, free, unused| EvictionCause::TaskFailed(shortage).excess_bytes(free * MIB, unused * MIB, 0) > 0;
        assert!(!evicts(ReportedShortage::DiskFull, 100_000, 9_000));
        assert!(evicts(ReportedShortage::DiskFull, 5_000, 9_000) && evicts(ReportedShortage::DiskFull, 100, 1));
        assert!(evicts(ReportedShortage::QuotaExceeded, 100_000, 1));
    }
}
