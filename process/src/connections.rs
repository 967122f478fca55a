//! Derives the default of `mqtt.max.connections` from the process's limits of files and memory.

use mainstem_config::Config;
use rustix::process::{Resource, getrlimit};

/// The memory that is allowed for an idle device: its connection, its session and the kernel's socket.
const DEVICE_BYTES: u64 = 12 << 10;
/// The same for a device with TLS and a user of its own.
const TLS_DEVICE_BYTES: u64 = 24 << 10;
/// The largest value of the key.
const CONNECTIONS_MAX: u64 = i32::MAX as u64;

/// Returns the hard limit of open files, to which a node raises its soft limit. `None` means no limit.
pub fn files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}

/// Returns the value of `mqtt.max.connections` for a process that may open `files_max` files and
/// use `memory_bytes`. Unless the key is set, that is the number of devices that fit both limits,
/// and at least the key's default.
pub fn mqtt_connections_max(config: &Config, files_max: Option<u64>, memory_bytes: u64) -> usize {
    let configured = config.mqtt.connections_max;
    if config.is_set("mqtt.max.connections") {
        return configured;
    }

    let has_tls = config
        .mqtt_listeners()
        .iter()
        .any(|listener| listener.transport.has_tls());
    let device_bytes = if has_tls {
        TLS_DEVICE_BYTES
    } else {
        DEVICE_BYTES
    };

    let budget_bytes = config.memory_budget(Some(memory_bytes)) as u64;
    let by_memory = memory_bytes.saturating_sub(budget_bytes) / device_bytes;
    let fitting = by_memory
        .min(files_max.unwrap_or(u64::MAX))
        .min(CONNECTIONS_MAX);

    configured.max(fitting as usize)
}

#[cfg(test)]
mod tests {
    use mainstem_config::{Sources, load};

    use super::*;

    fn limit(keys: &[(&str, &str)], files_max: Option<u64>, memory_gib: u64) -> usize {
        let flags = keys
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()));
        let sources = Sources {
            flags: flags.collect(),
            ..Sources::default()
        };
        let config = load(sources).expect("valid");
        mqtt_connections_max(&config, files_max, memory_gib << 30)
    }

    #[test]
    fn the_default_follows_the_scarcer_of_files_and_memory() {
        assert_eq!(limit(&[], Some(524_288), 16), 524_288);
        assert_eq!(limit(&[], Some(524_288), 4), 262_144);
        assert_eq!(limit(&[], None, 16), 1_310_720);
        assert_eq!(limit(&[], None, 1 << 20), i32::MAX as usize);
    }

    #[test]
    fn the_default_is_never_below_100_000() {
        assert_eq!(limit(&[], Some(1024), 16), 100_000);
        assert_eq!(limit(&[], None, 1), 100_000);
        assert_eq!(
            limit(&[("mainstem.memory.bytes", "8GiB")], None, 4),
            100_000
        );
    }

    #[test]
    fn a_listener_with_tls_halves_what_the_memory_allows() {
        let tls = [
            ("mqtt.tls.listen", "localhost:8883"),
            ("ssl.keystore.location", "node.pem"),
        ];
        assert_eq!(limit(&tls, None, 16), 655_360);
    }

    #[test]
    fn a_set_value_stays_even_if_it_is_the_default() {
        assert_eq!(limit(&[("mqtt.max.connections", "7")], None, 16), 7);
        assert_eq!(
            limit(&[("mqtt.max.connections", "100000")], None, 16),
            100_000
        );
    }
}
