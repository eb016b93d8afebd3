//! The user's changes to a running batch.

use titan_config::{Error, ErrorKind};
use titan_control::client::{Client, Delivery};
use titan_engine::tasks::inputs::Inputs;
use titan_store::request::Action;

use crate::project::input_path;
use crate::scenario::{Control, Hold};
use crate::workload;
use crate::world::World;

/// Returns a word for the result.
pub(crate) async fn send(world: &World, client: &Client, control: Control) -> Result<&'static str, Error> {
    let World { oracle, scenario, .. } = world;
    let request = async |action: Action| client.request(&action.into(), &Inputs::default()).await;
    let delivery = match control {
        Control::Hold(hold) => {
            oracle.hold_requested(hold);
            let delivery = request(match hold {
                Hold::Pause => Action::Pause,
                Hold::Drain(machine) => Action::Drain(vec![machine.name()]),
                Hold::Cancel(task) => Action::CancelTasks(vec![format!("job{}:{}", task.job.0, task.index + 1)]),
            });
            delivery.await.inspect(|delivery| {
                if *delivery == Delivery::Committed {
                    oracle.hold_acknowledged(hold);
                }
            })?
        }
        Control::Release => {
            let Some(drained) = oracle.release_requested() else { return Ok("not needed") };
            for machine in drained {
                // The spare host may not have been added.
                let _ = request(Action::Undrain(vec![machine.name()])).await;
            }
            request(Action::Unpause).await?
        }
        Control::Retry => {
            oracle.retry_requested();
            let delivery = request(Action::Retry(Vec::new())).await;
            if matches!(delivery, Ok(Delivery::Committed) | Err(Error { kind: ErrorKind::Asked, .. })) {
                oracle.retry_answered();
            }
            delivery?
        }
        Control::Slots(machine, slots) => request(Action::Slots { hosts: vec![machine.name()], slots }).await?,
        Control::AddHost(machine) => client.add_host(&workload::host(scenario, machine), None).await?,
        Control::AddValues => {
            let job = &scenario.jobs[0];
            let added = (job.tasks.len() - job.added..job.tasks.len()).filter(|_| job.files.has_input);
            let files = added.map(|index| world.project.path().join(input_path(index as u32))).collect();
            let inputs = Inputs { files, ..Inputs::default() };
            let delivery = client.request(&Action::AddValues(workload::added_values(job)).into(), &inputs).await?;
            if delivery == Delivery::Committed {
                oracle.addition_acknowledged();
            }
            delivery
        }
        Control::Down => {
            let Some(machine) = scenario.machines().find(|machine| !world.is_up(*machine)) else {
                return Ok("not needed");
            };
            oracle.down_requested(machine);
            request(Action::Down(vec![machine.name()])).await?
        }
    };
    Ok(if delivery == Delivery::Committed { "ok" } else { "no manager" })
}
