//! Services that run already and whose file has changed: what differs takes the place of what runs.

use std::path::Path;

use titan_config::Error;
use titan_config::text::printable;
use titan_control::client::Delivery;
use titan_engine::tasks::inputs;
use titan_spec::batch::change::{Change, changes};
use titan_spec::batch::{Batch, Kind};
use titan_store::request::Request;
use titan_store::{Store, Stored, lock};

use super::BatchArgs;
use super::earlier::{mark_of, of_name};
use crate::background;
use crate::commands::{legacy_format, request};
use crate::exit::{self, Failure};
use crate::tell::{print, to_stderr};

/// Changes the services of this file, if they run and aren't changed by starting them anew. None: they don't run, or the file has jobs.
pub(crate) fn change_running(args: &BatchArgs) -> Result<Option<u8>, Failure> {
    if args.check || args.dry_run || args.only.is_some() {
        return Ok(None);
    }
    let batch = super::batch_to_run(args)?;
    let batch_dir = args.common.state.batch_dir.as_deref();
    let Some(running) = find(&batch, batch_dir)? else { return Ok(None) };
    let there = running.specification(&legacy_format::convert)?.batch;
    if there.jobs.iter().chain(&batch.jobs).any(|job| job.service.is_none()) {
        return Ok(None);
    }
    let wanted = changes(&there.jobs, &batch.jobs).map_err(|problem| {
        let hint = format!("cancel the batch, then start it again: {}", running.command("cancel"));
        Failure::hinted(
            exit::USAGE,
            format!("cannot update the services running in batch {}: {problem}", running.id),
            hint,
        )
    })?;
    request_update(&running, wanted, &batch)?;
    print(format!("{}\n", running.id))?;
    if !batch.printing.is_quiet {
        to_stderr(&format!(
            "titan: batch {} is already running these services; updating the changed services one replica at a time\n  \
             follow the progress:  {}",
            running.id,
            running.command("status -f")
        ));
        if let Some(holder) = lock::holder(&running.path).filter(|_| !background::is_detached(&running)) {
            let cancel = running.command("cancel");
            to_stderr(&format!(
                "  the services were started without --detach, so they will stop when {holder} exits; to start over, \
                 run: {cancel}"
            ));
        }
    }
    Ok(Some(exit::SUCCESS))
}

/// Returns the batch of the same file that runs now, here or on hosts.
fn find(batch: &Batch, batch_dir: Option<&Path>) -> Result<Option<Stored>, Failure> {
    let Kind::File(file) = &batch.kind else { return Ok(None) };
    let all = Store::find(batch_dir)?.list();
    let runs = |other: &&Stored| other.is_under_way();
    Ok(of_name(&all, &batch.name).filter(runs).find(|other| mark_of(other, file).is_some()).cloned())
}

/// Waits until the manager has committed the update.
fn request_update(running: &Stored, changes: Vec<Change>, batch: &Batch) -> Result<(), Failure> {
    let (update, files) = (Request::UpdateServices(changes), inputs::of_services(batch));
    request::run(running, "update the services of", async |client| match client.request(&update, &files).await {
        Ok(Delivery::Committed) => Ok(()),
        Ok(Delivery::NoManager) => {
            Err(Error::here("they have stopped").with_remedy("run the command again to start them"))
        }
        Err(error) => Err(Error { problem: printable(&error.problem), ..error }),
    })
}
