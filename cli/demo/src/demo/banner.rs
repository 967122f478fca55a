//! The text that the demo prints when it is ready.

use std::path::Path;

use mainstem_process::escape;

use super::{
    DemoAddresses,
    analytics::GROUP,
    fleet::{Device, SENSORS},
    trouble,
};

const CONTAINER_NOTE: &str =
    "\nThe demo asks for no login, so publish the container's ports on 127.0.0.1 only.\n";
const SLOW_NOTE: &str = "\nThis build is slow, because it is not optimised. \
    `make run` builds and runs the fast one.\n";

/// Returns this program's name as a word for a shell in any directory: the bare name if the shell
/// has found the program by that name, and otherwise the absolute path.
fn program() -> String {
    let called = std::env::args_os().next().unwrap_or_default();
    let mut name = called.to_string_lossy().into_owned();
    if name.contains('/')
        && let Ok(path) = std::path::absolute(&called)
    {
        name = path.to_string_lossy().into_owned();
    }
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/._-".contains(char);
    if name.chars().all(is_plain) {
        name
    } else {
        format!("'{}'", escape::line(&name).replace('\'', r"'\''"))
    }
}

/// Each command has `--admin` also for the default port, because a profile of the user's could
/// otherwise send the command to a real cluster.
pub(super) fn text(addresses: DemoAddresses, directory: &Path) -> String {
    let DemoAddresses {
        admin,
        mqtt,
        kafka,
        is_in_container,
    } = addresses;
    let mut program = program();
    let mut notes = String::new();
    if is_in_container {
        // Docker and Podman name a container's host after the container's id.
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "CONTAINER".to_owned());
        program = format!("docker exec {} {program}", escape::line(&host));
        notes.push_str(CONTAINER_NOTE);
    }
    if cfg!(debug_assertions) {
        notes.push_str(SLOW_NOTE);
    }
    let directory = escape::line(&directory.to_string_lossy());
    let devices = Device::all().count();
    let offline = Device::all().filter(|device| !device.is_online()).count();
    let city = Device::PLOTTED.city();
    let command_topic = Device::PLOTTED.command_topic();
    let offline_id = Device::OFFLINE.client_id();
    let turbine = super::turbine::CLIENT_ID;
    let turbines = super::turbine::TOPIC;
    let troubled = trouble::ALL.join(", ");
    format!(
        r#"
The Mainstem demo is running: {devices} devices, of which {offline} are offline, with a day of history,
a service that sends commands, and the consumer group '{GROUP}', which lags.

  Console  http://{admin}/
  Plot     http://{admin}/#/messages?view=plot&filter={SENSORS}/{city}/%2B&field=celsius&range=15m
  MQTT     {mqtt}
  Kafka    {kafka}
  Data     {directory}

Open the plot, and try these in another terminal:

  # Send a device a command, and watch its line jump.
  {program} mqtt publish {command_topic} -q 1 -m '{{"heat":10}}' --admin {admin}

  # Read the newest MQTT messages as records of a Kafka topic.
  {program} topic consume {SENSORS} --last 5 --admin {admin}

  # See the commands that wait for an offline device.
  {program} mqtt device {offline_id} --admin {admin}

The device {turbine} sends Protobuf: see its schema and its invalid messages under Topics > {turbines}.
Six more devices are in trouble: {troubled}.
To learn why, give that last command one of these names, or open Devices > In trouble in the console.

Ctrl-C stops the demo and removes its data.
{notes}"#
    )
}
