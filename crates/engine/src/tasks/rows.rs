//! Reads the rows of a job that fans out over the outputs of other jobs.

use std::sync::Arc;

use titan_config::values::combine::ValueRow;
use titan_manager::ManagerEvent;
use titan_project::files::SharedVersionIndex;
use titan_project::files::output_tree::OutputTree;
use titan_project::staging::InputStager;
use titan_proto::id::JobId;
use titan_spec::batch::TaskArray;
use titan_spec::batch::deferred::{DeferredArray, RowsError};
use titan_spec::batch::join::JoinError;

use super::JobTasks;
use super::feed::{FeedError, check_task};

/// Maximum number of warnings about the rows of one job, which may come from many files.
const MAX_WARNINGS: usize = 4;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FanOutError {
    #[error("cannot create the job's tasks: {0}")]
    Rows(#[from] RowsError),
    #[error("cannot create the job's tasks: {0}")]
    Limit(#[from] Box<FeedError>),
    #[error("cannot create the job's tasks: {0}")]
    Join(#[from] JoinError),
}

#[derive(Debug)]
pub(crate) struct NewRows {
    pub(crate) rows: Vec<ValueRow>,
    /// About the rows that were probably not meant as tasks.
    pub(crate) warnings: Vec<String>,
}

/// Reads the rows, using blocking I/O.
pub(crate) fn read(array: &DeferredArray, stager: &InputStager) -> Result<NewRows, FanOutError> {
    let (versions, hasher) = (&stager.versions, stager.hasher.for_task());
    let mut warnings = Vec::new();
    let rows = array.read(
        &|job| Box::new(OutputTree::new(job, &versions.lock(), &stager.root, &hasher)),
        &|job| versions.lock().order.job_name(job).to_owned(),
        &mut warnings,
    )?;
    for (index, row) in (0..).zip(&rows) {
        check_task(index, row).map_err(Box::new)?;
    }
    warnings.truncate(MAX_WARNINGS);
    Ok(NewRows { rows, warnings })
}

/// Gives a job its rows, and returns the event for the manager. Changes nothing if a row has no partner.
pub(crate) fn install(
    job: JobId,
    rows: Vec<ValueRow>,
    tasks: &dyn JobTasks,
    versions: &SharedVersionIndex,
) -> Result<ManagerEvent, FanOutError> {
    let rows = Arc::new(TaskArray::from_rows(rows));
    let order = &mut versions.lock().order;
    order.set_rows(job, Arc::clone(&rows))?;
    tasks.set_rows(rows);
    let (task_count, joins) = order.task_count_and_joins(job).expect("the rows were just set");
    Ok(ManagerEvent::RowsRead { job, task_count, joins: joins.clone() })
}
