//! Tests that sessions fill a link and keep its queue short, whatever its rate and distance.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use titan_prerequisites::{quick_or_exhaustive, sample};

use super::MAX_BULK_FRAME_BYTES;
use super::simulated_link::{Link, Simulation, transfer_time};

const RTTS_MS: [u64; 5] = [0, 30, 130, 300, 600];
const RATES_MBIT: [f64; 5] = [0.5, 2.0, 20.0, 100.0, 1_000.0];
const MIN_UTILIZATION: f64 = 0.9;
const MAX_QUEUE_MS: u64 = 100;
/// The limit for all connections on a link together. One of them may probe just as the others end their drains.
const MAX_SHARED_QUEUE_MS: u64 = 200;
const UP: &[usize] = &[0];
const BOTH_WAYS: &[usize] = &[0, 1];

static CHUNK: LazyLock<Bytes> = LazyLock::new(|| vec![0; 16 << 20].into());

/// Returns the combinations of round trips and rates. A quick run takes a sample.
fn grid() -> impl Iterator<Item = Link> {
    sample(7, RTTS_MS.into_iter().flat_map(|rtt_ms| RATES_MBIT.map(|rate| Link::new(rtt_ms, rate))))
}

/// Connections that always have data to send in the same directions.
struct Transfers {
    simulation: Simulation,
    connection_count: usize,
    directions: &'static [usize],
}

impl Transfers {
    /// Starts the connections, one after each `interval`, and lets them find their rate.
    fn start(link: Link, connection_count: usize, directions: &'static [usize], interval: Duration) -> Self {
        let mut simulation = Simulation::new(link, connection_count);
        for connection in 0..connection_count {
            for direction in directions {
                for _ in 0..1_000 {
                    simulation.session(2 * connection + direction).send_chunk(0, CHUNK.clone());
                }
            }
            simulation.run_for(interval);
        }
        let mut transfers = Self { simulation, connection_count, directions };
        transfers.settle();
        transfers
    }

    fn frame_time(&self, direction: usize) -> Duration {
        transfer_time(self.connection_count * MAX_BULK_FRAME_BYTES, self.simulation.link.bytes_per_s[direction])
    }

    fn settle(&mut self) {
        let round_trip = self.simulation.link.rtt + self.simulation.link.jitter + 2 * self.frame_time(0);
        self.simulation.run_for(Duration::from_secs(1) + 20 * round_trip);
    }

    /// Checks the rate, and that the queue holds at most `max_queue_ms` and three frames per connection.
    #[track_caller]
    fn assert_full_with_short_queue(&mut self, max_queue_ms: u64) {
        let link = self.simulation.link;
        // Cover several drains and a hundred frames, unless that is more data than a test can move.
        let max_bytes = quick_or_exhaustive(50e6, 2e9);
        let max_duration = Duration::from_secs_f64(max_bytes / link.max_bytes_per_s(1, self.connection_count));
        let duration = Duration::from_secs(25).max(100 * self.frame_time(0)).min(max_duration);
        for endpoint in 0..2 * self.connection_count {
            self.simulation.take_stats(endpoint);
        }
        self.simulation.run_for(duration);
        for &direction in self.directions {
            let max_queue_delay = Duration::from_millis(max_queue_ms) + 3 * self.frame_time(direction);
            let mut delivered_bytes = 0;
            for connection in 0..self.connection_count {
                let stats = self.simulation.take_stats(2 * connection + direction);
                assert!(stats.max_queue_delay <= max_queue_delay, "{stats:?} in direction {direction} of {link:?}");
                assert!(stats.delivered_bytes > 0, "a connection has starved on {link:?}");
                delivered_bytes += stats.delivered_bytes;
            }
            let max_bytes = link.max_bytes_per_s(direction, self.connection_count) * duration.as_secs_f64();
            let utilization = delivered_bytes as f64 / max_bytes;
            assert!(utilization >= MIN_UTILIZATION, "{utilization} in direction {direction} of {link:?}");
        }
    }
}

#[track_caller]
fn assert_fills(link: Link, connection_count: usize, directions: &'static [usize]) {
    let max_queue_ms = if connection_count == 1 { MAX_QUEUE_MS } else { MAX_SHARED_QUEUE_MS };
    Transfers::start(link, connection_count, directions, Duration::ZERO).assert_full_with_short_queue(max_queue_ms);
}

#[test]
fn one_connection_fills_link_with_any_send_buffer() {
    for link in grid() {
        for send_buffer_bytes in [0, 64 << 10, 4 << 20] {
            assert_fills(Link { send_buffer_bytes, ..link }, 1, UP);
        }
    }
}

#[test]
fn jitter_is_not_mistaken_for_a_queue() {
    for link in grid() {
        for jitter_ms in [5, 30] {
            assert_fills(Link { jitter: Duration::from_millis(jitter_ms), ..link }, 1, UP);
        }
    }
}

#[test]
fn both_directions_are_filled_at_once() {
    for link in grid() {
        assert_fills(link, 1, BOTH_WAYS);
    }
}

#[test]
fn queue_of_slow_uplink_does_not_slow_down_the_download() {
    for link in grid() {
        let [rate, _] = link.bytes_per_s;
        assert_fills(Link { bytes_per_s: [(rate / 10).max(62_500), rate], ..link }, 1, BOTH_WAYS);
    }
}

#[test]
fn several_hosts_share_one_link() {
    for link in grid() {
        assert_fills(link, 4, UP);
        assert_fills(Link { jitter: Duration::from_millis(10), send_buffer_bytes: 128 << 10, ..link }, 3, BOTH_WAYS);
    }
}

/// A connection that starts on a busy link takes the others' queue for part of the distance, until the next drains.
#[test]
fn hosts_that_join_a_busy_link_add_no_lasting_queue() {
    for link in [Link::new(0, 2.0), Link::new(30, 20.0), Link::new(300, 20.0)] {
        let mut transfers = Transfers::start(link, 4, UP, Duration::from_millis(700));
        transfers.assert_full_with_short_queue(4 * MAX_QUEUE_MS);
        transfers.assert_full_with_short_queue(MAX_SHARED_QUEUE_MS);
    }
}

#[test]
fn peer_of_earlier_protocol_is_paced_by_round_trip_time() {
    for link in grid() {
        assert_fills(Link { has_arrival_times: false, ..link }, 1, UP);
    }
}

#[test]
fn sender_follows_changes_of_rate_and_distance() {
    let mut transfers = Transfers::start(Link::new(200, 20.0), 1, UP, Duration::ZERO);
    for link in [Link::new(200, 2.0), Link::new(200, 20.0), Link::new(30, 20.0)] {
        transfers.simulation.link = link;
        transfers.settle();
        transfers.assert_full_with_short_queue(MAX_QUEUE_MS);
    }
    // A longer route looks like a queue, until two drains have not removed it.
    transfers.simulation.link = Link::new(300, 20.0);
    transfers.simulation.run_for(Duration::from_secs(25));
    transfers.assert_full_with_short_queue(MAX_QUEUE_MS);
}

#[test]
fn ten_megabytes_take_a_few_round_trips_more_than_the_link_needs() {
    const LENGTH: usize = 10_000_000;
    let erratic_link = Link { jitter: Duration::from_millis(100), ..Link::new(600, 20.0) };
    for link in [Link::new(130, 20.0), Link::new(300, 1_000.0), Link::new(600, 100.0), erratic_link] {
        let mut simulation = Simulation::new(link, 1);
        // Small results come first in most batches, and must not slow down the large one.
        for _ in 0..20 {
            simulation.session(0).send_chunk(0, CHUNK.slice(..100));
            simulation.run_until_idle(0);
        }
        simulation.session(0).send_chunk(0, CHUNK.slice(..LENGTH));
        let best_time = Duration::from_secs_f64(LENGTH as f64 / link.max_bytes_per_s(0, 1));
        let time = simulation.run_until_idle(0);
        assert!(time < best_time + 8 * (link.rtt + 2 * link.jitter), "{time:?} instead of {best_time:?} on {link:?}");
    }
}
