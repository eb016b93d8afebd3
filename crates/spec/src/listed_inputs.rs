//! Puts the candidates for `{inputs}` in order. The caller keeps those that exist.

use titan_proto::id::TaskId;

use crate::batch::{Job, Read};
use crate::order::TaskOrder;
use crate::paths::DeclaredInput;

/// A path or a glob that `{inputs}` may list.
pub struct ListedInput {
    pub input: DeclaredInput,
    /// The task that declares it as an output, if the declaration names a job.
    pub writer: Option<TaskId>,
}

/// Returns the candidates for one declaration of `task`, whose `reads` come from [`Job::listed_reads`]. The outputs of
/// a job are in the order of its rows, and then of its declarations. Returns `None` if those rows are not known yet.
pub fn listed_inputs(task: TaskId, reads: &[Read], jobs: &[Job], order: &TaskOrder) -> Option<Vec<ListedInput>> {
    let mut listed = Vec::new();
    for read in reads {
        let writers = match read {
            Read::Job(job) => order.related_tasks(task, *job)?,
            Read::Partners { dependency_index } => order.partners(task, *dependency_index).1,
            _ => {
                listed.extend(read.declared_input().map(|input| ListedInput { input: input.clone(), writer: None }));
                continue;
            }
        };
        for (writer, values, number) in order.rows_of(&writers)? {
            let inputs = jobs[writer.job.0 as usize].outputs_as_inputs(&values, number);
            listed.extend(inputs.into_iter().map(|input| ListedInput { input, writer: Some(writer) }));
        }
    }
    Some(listed)
}
