//! The targets.

mod batch;
mod bodies;
mod clients;
mod codec;
mod files;
mod journal;
mod kafka_link;
mod links;
mod mosquitto;
mod node;
mod payloads;
mod peers;
mod security;
mod sparkplug;
mod tier;

use crate::Trace;

/// Something that takes hostile bytes.
#[derive(Debug)]
pub struct Target {
    /// Its name on the command line.
    pub name: &'static str,
    /// Takes an input and panics if something that must hold does not.
    pub run: fn(&[u8], &mut Trace),
    /// Valid inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Makes the checksums of a mutated input right, so that it gets past them.
    pub repair: fn(&mut [u8]),
    /// Bytes that one execution may allocate whatever the input, in all.
    pub bytes_free: usize,
    /// Bytes that it may allocate per byte of input, in all.
    pub bytes_factor: usize,
    /// Executions of the short run.
    pub short: u64,
}

/// All targets.
pub static TARGETS: &[Target] = &[
    batch::BATCH,
    codec::DECOMPRESS,
    files::SEGMENT,
    files::ACTIVE,
    files::INDEX,
    files::SNAPSHOT,
    files::RECOVERY_POINT,
    files::JOURNAL,
    files::CHECKPOINT,
    files::SCRUB,
    files::FORMAT,
    files::MARK,
    tier::MANIFEST,
    tier::PAGE,
    tier::PACK,
    tier::SEGMENT_INDEX,
    tier::MARKER,
    peers::HANDSHAKE,
    peers::FRAMES,
    bodies::BODIES,
    clients::kafka::REQUESTS,
    kafka_link::RESPONSES,
    clients::mqtt::PACKETS,
    clients::websocket::FRAMES,
    security::SCRAM,
    security::SASL_MESSAGE,
    security::JWT,
    security::JWKS,
    security::LOGIN_ANSWER,
    security::IMPORTED_HASH,
    security::USER_RECORD,
    security::MOSQUITTO_PASSWORDS,
    security::MOSQUITTO_ACLS,
    sparkplug::PAYLOAD,
    links::MQTT_REMOTE,
    payloads::SCHEMA,
    payloads::PAYLOAD,
    mosquitto::CONF,
    mosquitto::DATABASE,
    mosquitto::DYNAMIC_SECURITY,
];
