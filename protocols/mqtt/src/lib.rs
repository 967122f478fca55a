//! The MQTT protocol: codec, packet-level session machine, connection shell.
//!
//! - [`codec`] converts bytes to packets and back, and has no state.
//! - [`machine`] decides what the server does for each packet, and has no I/O or clock.
//! - [`link`] is what a link and a Mainstem remote add to MQTT 5.
//! - `shell` connects both to the sockets, the clock and the broker, as [`MqttProtocol`].

pub mod codec;
pub mod link;
pub mod machine;
mod shell;

pub use shell::{
    MqttDeps, MqttProtocol, Transport,
    convert::{properties_down, properties_up, qos_up},
};
