//! The flags of `mainstem bench`, and their conversion into a load and the brokers to send it to.

use std::{
    collections::BTreeSet,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgGroup, Args, value_parser};
use mainstem_config::{parse_bytes, parse_duration};
use mainstem_env::Env;
use mainstem_links::{LinkSpec, client::Endpoint};
use mainstem_process::settings::path;

use super::load::{Load, TOPIC};

const SIZES: RangeInclusive<u64> = 64..=64 << 10;
const WAITS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3600);
/// The most messages of a run, each of which takes two bytes of memory.
const MESSAGES_MAX: u64 = 100_000_000;
const LOGINS: &str = "Logins and TLS";
/// The listeners of a node on this machine that has the default settings.
const DEFAULT_URLS: [&str; 4] = [
    "mqtt://127.0.0.1:1883",
    "mqtt://localhost:1883",
    "kafka://127.0.0.1:9092",
    "kafka://localhost:9092",
];
const DEFAULT_ADMIN: &str = "127.0.0.1:9404";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("target").required(true).multiple(true)))]
pub struct BenchArguments {
    /// The MQTT broker: HOST:PORT, or mqtts://HOST:PORT for TLS. The devices take several hosts,
    /// separated by commas, in turn.
    #[arg(long, value_name = "URL", group = "target")]
    mqtt: Option<String>,
    /// The Kafka cluster: HOST:PORT, or kafkas://HOST:PORT for TLS.
    #[arg(long, value_name = "URL", group = "target")]
    kafka: Option<String>,
    /// Print the CPU time per message of the Mainstem nodes with these admin addresses, which must
    /// need no TLS or login: HOST:PORT, separated by commas [default: 127.0.0.1:9404 for brokers at
    /// 127.0.0.1:1883 and 127.0.0.1:9092].
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = admin_address)]
    pub(super) admin: Vec<String>,
    /// The number of devices, at most 20000. Each has an MQTT connection, or else a Kafka key.
    #[arg(long, value_name = "N", default_value_t = 2000)]
    #[arg(value_parser = value_parser!(u64).range(1..=20_000))]
    devices: u64,
    /// The messages per second of all devices together.
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=10_000_000))]
    rate: u64,
    /// The size of a payload, from 64 bytes to 64KiB.
    #[arg(long, value_name = "SIZE", default_value = "200", value_parser = parse_bytes)]
    size: u64,
    /// The time for which the devices send. A run has at most 100 million messages.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    duration: Duration,
    /// Messages count as lost once nothing has arrived for this long. Devices that are behind their
    /// schedule get the same time to catch up.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    pub(super) wait: Duration,
    /// The MQTT version [default: 5].
    #[arg(long, value_name = "VERSION", requires = "mqtt", value_parser = ["5", "3.1.1"])]
    protocol: Option<String>,
    /// Print JSON instead of text.
    #[arg(long)]
    pub(super) json: bool,
    /// The user name of all MQTT clients.
    #[arg(long, value_name = "NAME", requires = "mqtt", help_heading = LOGINS)]
    mqtt_user: Option<String>,
    /// The file whose first line is the MQTT password.
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[arg(requires = "mqtt_user", help_heading = LOGINS)]
    mqtt_password_file: Option<PathBuf>,
    /// The user name of the Kafka clients.
    #[arg(long, value_name = "NAME", requires = "kafka_password_file", help_heading = LOGINS)]
    kafka_user: Option<String>,
    /// The file whose first line is the Kafka password, or the token for OAUTHBEARER.
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[arg(requires = "kafka", help_heading = LOGINS)]
    kafka_password_file: Option<PathBuf>,
    /// PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER [default: PLAIN].
    #[arg(long, value_name = "NAME", requires = "kafka", help_heading = LOGINS)]
    sasl_mechanism: Option<String>,
    /// Trust the CAs in this PEM file instead of the system's.
    #[arg(long, value_name = "FILE", value_parser = path(), help_heading = LOGINS)]
    ca: Option<PathBuf>,
    /// The client certificate, in PEM.
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[arg(requires = "key", help_heading = LOGINS)]
    cert: Option<PathBuf>,
    /// The unencrypted key of the client certificate, in PEM.
    #[arg(long, value_name = "FILE", value_parser = path())]
    #[arg(requires = "cert", help_heading = LOGINS)]
    key: Option<PathBuf>,
    /// A protocol to offer in the TLS handshake. May be repeated.
    #[arg(long, value_name = "NAME", help_heading = LOGINS)]
    alpn: Vec<String>,
    /// rustls, or openssl for old certificates [default: rustls].
    #[arg(long, value_name = "NAME", help_heading = LOGINS)]
    tls_provider: Option<String>,
}

/// The way of the messages from the senders to the receiver.
pub(super) enum Route {
    /// Devices publish to an MQTT subscriber.
    Mqtt(Endpoint),
    /// A producer writes to a consumer.
    Kafka(Endpoint),
    /// Devices publish to a Kafka consumer.
    MqttToKafka { mqtt: Endpoint, kafka: Endpoint },
}

/// Returns the absolute path of a regular file, which every connection reads anew.
fn absolute(file: Option<&Path>) -> Result<Option<String>, String> {
    let Some(file) = file else {
        return Ok(None);
    };
    match std::fs::canonicalize(file) {
        Ok(path) if path.is_file() => Ok(Some(path.to_string_lossy().into_owned())),
        Ok(_) => Err(format!("{} is not a regular file", file.display())),
        Err(error) => Err(format!("{}: {error}", file.display())),
    }
}

fn admin_address(text: &str) -> Result<String, String> {
    let (host, port) = text.rsplit_once(':').unwrap_or_default();
    if host.is_empty() || host.contains(['/', '@']) || port.parse::<u16>().is_err() {
        return Err("expected HOST:PORT".to_owned());
    }
    Ok(text.to_owned())
}

// === impl BenchArguments ===

impl BenchArguments {
    pub(super) fn load(&self, run_id: u32) -> Result<Load, String> {
        if !SIZES.contains(&self.size) {
            return Err("--size must be from 64 bytes to 64KiB".to_owned());
        }
        if !WAITS.contains(&self.wait) {
            return Err("--wait must be from 1s to 1h".to_owned());
        }
        let messages = self.duration.as_millis() * u128::from(self.rate) / 1000;
        let messages = u64::try_from(messages).unwrap_or(u64::MAX);
        if !(1..=MESSAGES_MAX).contains(&messages) {
            return Err("--rate times --duration must give 1 to 100 million messages".to_owned());
        }
        Ok(Load {
            run_id: format!("{run_id:08x}"),
            devices: self.devices,
            rate: self.rate,
            payload_bytes: self.size as usize,
            messages,
        })
    }

    pub(super) fn route(&self, env: &Env) -> Result<Route, String> {
        let mut urls = self.mqtt.iter().chain(&self.kafka);
        let has_tls_flag = self.ca.is_some()
            || self.cert.is_some()
            || self.tls_provider.is_some()
            || !self.alpn.is_empty();
        if has_tls_flag && !urls.any(|url| url.contains("s://")) {
            return Err(
                "--ca, --cert, --alpn and --tls-provider need mqtts:// or kafkas://".to_owned(),
            );
        }
        let mqtt = self.mqtt.as_ref().map(|url| self.mqtt_endpoint(env, url));
        let kafka = self.kafka.as_ref().map(|url| self.kafka_endpoint(env, url));
        match (mqtt.transpose()?, kafka.transpose()?) {
            (Some(mqtt), Some(kafka)) => Ok(Route::MqttToKafka { mqtt, kafka }),
            (Some(mqtt), None) => Ok(Route::Mqtt(mqtt)),
            (None, Some(kafka)) => Ok(Route::Kafka(kafka)),
            (None, None) => Err("name a broker with --mqtt or --kafka".to_owned()),
        }
    }

    /// Returns the admin addresses of the nodes whose CPU time is measured.
    pub(super) fn nodes(&self, route: &Route) -> BTreeSet<String> {
        let mut endpoints = route.mqtt().into_iter().chain(route.kafka());
        let is_default = endpoints.all(|endpoint| DEFAULT_URLS.contains(&endpoint.url()));
        if self.admin.is_empty() && is_default {
            return BTreeSet::from([DEFAULT_ADMIN.to_owned()]);
        }
        self.admin.iter().cloned().collect()
    }

    fn mqtt_endpoint(&self, env: &Env, url: &str) -> Result<Endpoint, String> {
        let spec = LinkSpec {
            user: self.mqtt_user.clone(),
            password_file: absolute(self.mqtt_password_file.as_deref())?,
            protocol: self.protocol.clone(),
            ..LinkSpec::default()
        };
        self.endpoint(env, "mqtt", url, spec)
    }

    fn kafka_endpoint(&self, env: &Env, url: &str) -> Result<Endpoint, String> {
        let spec = LinkSpec {
            user: self.kafka_user.clone(),
            password_file: absolute(self.kafka_password_file.as_deref())?,
            sasl_mechanism: self.sasl_mechanism.clone(),
            client_id: Some(TOPIC.to_owned()),
            create_topics: true,
            ..LinkSpec::default()
        };
        self.endpoint(env, "kafka", url, spec)
    }

    /// Completes `spec` with the URL and the TLS flags, and checks the result as a link's.
    fn endpoint(
        &self,
        env: &Env,
        protocol: &str,
        url: &str,
        mut spec: LinkSpec,
    ) -> Result<Endpoint, String> {
        let (scheme, hosts) = url.split_once("://").unwrap_or((protocol, url));
        match scheme.strip_prefix(protocol) {
            Some("") => {}
            Some("s") => {
                spec.ca = absolute(self.ca.as_deref())?;
                spec.cert = absolute(self.cert.as_deref())?;
                spec.key = absolute(self.key.as_deref())?;
                spec.alpn.clone_from(&self.alpn);
                spec.tls_provider.clone_from(&self.tls_provider);
            }
            _ => {
                return Err(format!(
                    "--{protocol} takes HOST:PORT, {protocol}://HOST:PORT or {protocol}s://HOST:PORT"
                ));
            }
        }
        spec.url = format!("{scheme}://{hosts}");
        spec.out = vec![TOPIC.to_owned()];
        mainstem_links::validate(TOPIC, &spec).map_err(|mistake| {
            mistake
                .replace("--url", &format!("--{protocol}"))
                .replace("--user", &format!("--{protocol}-user"))
                .replace("--password-file", &format!("--{protocol}-password-file"))
        })?;
        Ok(Endpoint::new(env, &spec))
    }
}

// === impl Route ===

impl Route {
    pub(super) fn mqtt(&self) -> Option<&Endpoint> {
        match self {
            Self::Mqtt(mqtt) | Self::MqttToKafka { mqtt, .. } => Some(mqtt),
            Self::Kafka(_) => None,
        }
    }

    pub(super) fn kafka(&self) -> Option<&Endpoint> {
        match self {
            Self::Kafka(kafka) | Self::MqttToKafka { kafka, .. } => Some(kafka),
            Self::Mqtt(_) => None,
        }
    }
}
