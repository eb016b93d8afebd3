//! Opens detached batches from the directories that the host daemons of each release have stored. No daemon is running.
//!
//! `tests/fixtures/generate-daemons` creates them. `tests/released_hosts` has the tests with running daemons.

use std::ops::RangeInclusive;
use std::path::Path;

use super::released_batch::ReleasedBatch;
use super::released_format_1::copy_dir;

/// Batches of format 1 could not be detached to their hosts.
const FORMATS: RangeInclusive<u32> = 2..=6;
const ALL_OUTPUT: &str = "printed 1\nprinted 2\nprinted 3\nprinted 4\n";

fn open(format: u32, name: &str) -> ReleasedBatch {
    let fixture = ReleasedBatch::open(format, name);
    let hosts_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/format-{format}/{name}/hosts"));
    copy_dir(&hosts_dir, &fixture.env.home().join("hosts"));
    // Git does not preserve permissions, and a daemon uses only private directories.
    fixture.env.run_sh("chmod -R go= ~/hosts").assert_exit_code(0);
    fixture
}

#[track_caller]
fn assert_downloaded(fixture: &ReleasedBatch, task_count: u32) {
    let compare = format!("for n in $(seq {task_count}); do seq ${{n}}000 | cmp - out-$n || exit; done");
    fixture.env.run_sh(&compare).assert_exit_code(0);
    assert_eq!(fixture.env.run_sh("find ~/hosts -type f").stdout_text(), "");
    fixture.env.wait_for_cleanup();
}

#[test]
fn finished_batch_is_read_and_downloaded() {
    for format in FORMATS {
        let fixture = open(format, "daemons-finished");
        fixture.assert_readable("COMPLETED", 4, 4);
        assert!(fixture.run_titan("logs BATCH 3").assert_exit_code(0).stdout_text().contains("printed 3"));
        assert_eq!(fixture.run_titan("attach BATCH").assert_exit_code(0).stdout_text(), ALL_OUTPUT, "{format}");
        assert_downloaded(&fixture, 4);
    }
}

#[test]
fn finished_batch_is_downloaded_from_its_last_replica() {
    for format in FORMATS {
        let fixture = open(format, "daemons-finished");
        fixture.env.run_sh("rm -r ~/hosts/alpha ~/hosts/beta").assert_exit_code(0);
        assert_eq!(fixture.run_titan("attach BATCH").assert_exit_code(0).stdout_text(), ALL_OUTPUT, "{format}");
        assert_downloaded(&fixture, 4);
    }
}

#[test]
fn attach_runs_only_the_remaining_tasks_of_a_batch_whose_daemons_have_stopped() {
    for format in FORMATS {
        let fixture = open(format, "daemons-stopped");
        assert!(fixture.run_titan("status BATCH").assert_exit_code(0).stdout_text().contains("titan attach"));
        assert_eq!(fixture.run_titan("attach BATCH").assert_exit_code(0).stdout_text(), ALL_OUTPUT, "{format}");
        let rows = fixture.run_titan("export --json BATCH").assert_exit_code(0).json_lines();
        assert!(rows[..2].iter().all(|row| row["attempts"] == 1), "{format}: {rows:?}");
        assert_downloaded(&fixture, 4);
    }
}

#[test]
fn cancel_keeps_the_results_of_a_batch_whose_daemons_have_stopped() {
    for format in FORMATS {
        let fixture = open(format, "daemons-stopped");
        fixture.run_titan("pause BATCH").assert_exit_code(2).assert_stderr_contains("can only be read or cancelled");
        fixture.run_titan("cancel BATCH").assert_exit_code(0);
        assert_eq!(fixture.run_titan("attach BATCH").assert_exit_code(1).stdout_text(), "printed 1\nprinted 2\n");
        assert_eq!(fixture.task_states(), ["COMPLETED", "COMPLETED", "CANCELLED", "CANCELLED"], "{format}");
        assert_downloaded(&fixture, 2);
    }
}
