//! Sends control requests, such as pause, drain and retry, to a running batch.

use titan_config::{Error, ErrorKind};
use titan_control::client::{BatchClient, RequestDelivery};
use titan_engine::tasks::inputs::RequiredInputs;
use titan_store::request::ControlAction;

use crate::project::input_path;
use crate::scenario::{ControlRequest, SchedulingHold};
use crate::workload;
use crate::world::SimWorld;

/// Sends a control request and records it in the oracle. Returns a label for the coverage counts.
pub(crate) async fn send(
    world: &SimWorld,
    client: &BatchClient,
    control: ControlRequest,
) -> Result<&'static str, Error> {
    let SimWorld { oracle, scenario, .. } = world;
    let request = async |action: ControlAction| client.request(&action.into(), &RequiredInputs::default()).await;
    let delivery = match control {
        ControlRequest::Hold(hold) => {
            oracle.record_hold_request(hold);
            let delivery = request(match hold {
                SchedulingHold::Pause => ControlAction::Pause,
                SchedulingHold::Drain(machine) => ControlAction::Drain(vec![machine.name()]),
                SchedulingHold::Cancel(task) => {
                    ControlAction::CancelTasks(vec![format!("job{}:{}", task.job.0, task.index + 1)])
                }
            });
            delivery.await.inspect(|delivery| {
                if *delivery == RequestDelivery::Committed {
                    oracle.record_hold_ack(hold);
                }
            })?
        }
        ControlRequest::Release => {
            let Some(drained_hosts) = oracle.record_release_request() else { return Ok("not needed") };
            for machine in drained_hosts {
                // Ignore errors: the spare host may not have been added to the batch.
                let _ = request(ControlAction::Undrain(vec![machine.name()])).await;
            }
            request(ControlAction::Unpause).await?
        }
        ControlRequest::Retry => {
            oracle.record_retry_request();
            let delivery = request(ControlAction::Retry(Vec::new())).await;
            if matches!(delivery, Ok(RequestDelivery::Committed) | Err(Error { kind: ErrorKind::Asked, .. })) {
                oracle.record_retry_response();
            }
            delivery?
        }
        ControlRequest::Slots(machine, slots) => {
            request(ControlAction::Slots { hosts: vec![machine.name()], slots }).await?
        }
        ControlRequest::AddHost(machine) => client.add_host(&workload::build_host(scenario, machine), None).await?,
        ControlRequest::AddValues => {
            let job = &scenario.jobs[0];
            let added_indices =
                (job.tasks.len() - job.added_task_count..job.tasks.len()).filter(|_| job.files.has_input);
            let files = added_indices.map(|index| world.project.path().join(input_path(index as u32))).collect();
            let inputs = RequiredInputs { files, ..RequiredInputs::default() };
            let delivery =
                client.request(&ControlAction::AddValues(workload::added_values(job)).into(), &inputs).await?;
            if delivery == RequestDelivery::Committed {
                oracle.record_add_values_ack();
            }
            delivery
        }
        ControlRequest::Down => {
            let Some(machine) = scenario.machines().find(|machine| !world.is_up(*machine)) else {
                return Ok("not needed");
            };
            oracle.record_down_request(machine);
            request(ControlAction::Down(vec![machine.name()])).await?
        }
    };
    Ok(if delivery == RequestDelivery::Committed { "ok" } else { "no manager" })
}
