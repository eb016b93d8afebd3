//! Sends control requests, such as pause, drain and retry, to a running batch.

use titan_config::{Error, ErrorKind};
use titan_control::client::{BatchClient, RequestDelivery};
use titan_engine::tasks::inputs::RequiredInputs;
use titan_store::request::ControlAction;

use crate::project::input_path;
use crate::scenario::{ControlRequest, SchedulingHold};
use crate::workload;
use crate::world::SimWorld;

/// Sends a control request and records it in the oracle.
///
/// Returns a label for the result, such as "ok", under which the simulation's summary counts the request.
pub(crate) async fn send(
    world: &SimWorld,
    client: &BatchClient,
    control: ControlRequest,
) -> Result<&'static str, Error> {
    let SimWorld { oracle, scenario, .. } = world;
    let send_action = async |action: ControlAction| client.request(&action.into(), &RequiredInputs::default()).await;
    let delivery = match control {
        ControlRequest::Hold(hold) => {
            oracle.record_hold_request(hold);
            let pending_delivery = send_action(match hold {
                SchedulingHold::Pause => ControlAction::Pause,
                SchedulingHold::Drain(machine) => ControlAction::Drain(vec![machine.name()]),
                SchedulingHold::Cancel(task) => {
                    ControlAction::CancelTasks(vec![format!("job{}:{}", task.job.0, task.index + 1)])
                }
            });
            pending_delivery.await.inspect(|delivery| {
                if *delivery == RequestDelivery::Committed {
                    oracle.record_hold_ack(hold);
                }
            })?
        }
        ControlRequest::Release => {
            let Some(drained_hosts) = oracle.record_release_request_if_needed() else { return Ok("not needed") };
            for machine in drained_hosts {
                // Ignore errors: a scenario can drain a host that the user has not added to the batch yet.
                let _ = send_action(ControlAction::Undrain(vec![machine.name()])).await;
            }
            send_action(ControlAction::Unpause).await?
        }
        ControlRequest::Retry => {
            oracle.record_retry_request();
            // An empty list selects all failed tasks.
            let delivery = send_action(ControlAction::Retry(Vec::new())).await;
            if matches!(delivery, Ok(RequestDelivery::Committed) | Err(Error { kind: ErrorKind::Usage, .. })) {
                oracle.record_retry_response();
            }
            delivery?
        }
        ControlRequest::Slots(machine, slots) => {
            send_action(ControlAction::Slots { hosts: vec![machine.name()], slots }).await?
        }
        ControlRequest::AddHost(machine) => client.add_host(&workload::build_host(scenario, machine), None).await?,
        ControlRequest::AddValues => {
            let job = &scenario.jobs[0];
            // If the job's tasks read input files, upload those of the added tasks with the request.
            let input_indices =
                if job.files.has_input { job.tasks.len() - job.added_task_count..job.tasks.len() } else { 0..0 };
            let files = input_indices.map(|index| world.project.path().join(input_path(index as u32))).collect();
            let inputs = RequiredInputs { files, ..RequiredInputs::default() };
            let delivery =
                client.request(&ControlAction::AddValues(workload::added_values(job)).into(), &inputs).await?;
            if delivery == RequestDelivery::Committed {
                oracle.record_add_values_ack();
            }
            delivery
        }
        ControlRequest::Down => {
            // Declare to the manager that a host is down. Only a host that is already powered off qualifies.
            let Some(machine) = scenario.machines().find(|machine| !world.is_up(*machine)) else {
                return Ok("not needed");
            };
            oracle.record_down_request(machine);
            send_action(ControlAction::Down(vec![machine.name()])).await?
        }
    };
    Ok(if delivery == RequestDelivery::Committed { "ok" } else { "no manager" })
}
