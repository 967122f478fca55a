//! The settings that the container image adds to a configuration. The user's own settings win.
//!
//! A published port does not reach a container's loopback. So the image opens on all interfaces
//! each plain listener that the user has not set, unless the file enables security. Such a file
//! decides what is open. The image sets `insecure` only for a node without security, which takes no
//! passwords.

use crate::{
    advertise, check,
    error::{Place, Problem},
    load::Loader,
};

/// The variable that the image sets for every process. The variable sets no key by itself.
pub const IMAGE_VARIABLE: &str = "_MAINSTEM_IMAGE";
/// The value of [`IMAGE_VARIABLE`] for a node that the image's entrypoint starts. A container with
/// an entrypoint of its own gets only the advertised address from the image.
pub const IMAGE_ENTRYPOINT: &str = "entrypoint";

const KAFKA_PORT: u16 = 9092;
/// The listeners of the entrypoint for a file without security.
const OPEN: [(&str, &str); 4] = [
    ("kafka.listen", "0.0.0.0:9092"),
    ("mqtt.listen", "0.0.0.0:1883"),
    ("mqtt.ws.listen", "0.0.0.0:8083"),
    ("admin.listen", "0.0.0.0:9404"),
];

/// The way in which a process in the image was started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImageStart {
    Entrypoint,
    /// The process was started by `docker exec`, or by an entrypoint of the user's.
    Other,
}

impl ImageStart {
    /// Returns `None` outside the image.
    pub(crate) fn of(variables: &[(String, String)]) -> Option<Self> {
        let (_, value) = variables.iter().rfind(|(name, _)| name == IMAGE_VARIABLE)?;
        Some(match value.as_str() {
            IMAGE_ENTRYPOINT => Self::Entrypoint,
            _ => Self::Other,
        })
    }
}

fn is_above_file(place: &Place) -> bool {
    matches!(place, Place::Env { .. } | Place::CommandLine)
}

fn image_place() -> Place {
    let name = IMAGE_VARIABLE.to_owned();
    Place::Env { name }
}

/// Adds the image's remedies to the problem of a listener that the image has opened.
pub(crate) fn with_remedies(key: &str, place: &Place, problem: Problem) -> Problem {
    let Problem::Exposed { address, missing } = problem else {
        return problem;
    };
    if *place != image_place() {
        return problem;
    }

    Problem::Other(format!(
        "the image listens on {address}, which is reachable from other machines, so it needs \
         {missing}: use the configuration of `mainstem init --host NAME`, or set {key} (empty turns \
         it off); or add --insecure to allow it"
    ))
}

// === impl Loader ===

impl Loader {
    /// Opens the plain listeners that no file, variable or flag has set.
    pub(crate) fn open_image_listeners(&mut self) {
        if !self.config.security.enable && !self.places.contains_key("insecure") {
            self.set("insecure", "true", image_place());
        }

        let has_kafka_listeners = self.kafka_value("listeners").is_some();
        for (key, address) in OPEN {
            let is_set =
                self.places.contains_key(key) || (key == "kafka.listen" && has_kafka_listeners);
            if !is_set {
                self.set(key, address, image_place());
            }
        }
    }

    /// Advertises 127.0.0.1 to Kafka clients, which suits a port that is published on the host.
    pub(crate) fn advertise_image(&mut self, start: ImageStart, is_file_secured: bool) {
        if self.config.kafka_advertise.is_some() || is_above_file(&self.place_of("kafka.advertise"))
        {
            return;
        }

        let listen = self.config.kafka_listen;
        let is_on_all_interfaces = listen.is_some_and(|address| address.ip().is_unspecified());
        let written = self.written.get("kafka.listen");
        let implies_name = written.is_some_and(|text| advertise::implied(text).is_some());
        let has_own_address = if is_file_secured {
            !is_on_all_interfaces || implies_name
        } else {
            !is_on_all_interfaces && matches!(self.place_of("kafka.listen"), Place::File { .. })
        };
        if has_own_address {
            return;
        }

        let moved = listen.filter(|address| start == ImageStart::Entrypoint && address.port() != 0);
        let port = moved.map_or(KAFKA_PORT, |address| address.port());
        self.set(
            "kafka.advertise",
            &format!("127.0.0.1:{port}"),
            image_place(),
        );
    }

    /// Warns of each listener that no published port can reach.
    pub(crate) fn warn_of_loopback(&mut self) {
        for key in check::loopback_listeners(&self.config) {
            let why = "a container's loopback is not reachable from outside; listen on 0.0.0.0, \
                       as the file of `mainstem init --host NAME` does";
            self.warn(key, self.place_of(key), Problem::Other(why.to_owned()));
        }
    }
}
