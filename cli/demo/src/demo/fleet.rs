//! The demo's devices: their names, topics and readings. This module does no I/O.

use std::{f64::consts::TAU, time::Duration};

use bytes::Bytes;

/// The Kafka topic of the readings, and the first level of their MQTT topics.
pub(super) const SENSORS: &str = "sensors";
/// The Kafka topic of the commands, and the first level of their MQTT topics.
pub(super) const COMMANDS: &str = "commands";
pub(super) const DAY_S: i64 = 86_400;

/// The first city is the one that the plot shows.
#[rustfmt::skip]
const CITIES: [&str; 40] = [
    "berlin", "athens", "bergen", "dublin", "basel", "bilbao", "bologna", "bremen", "brno", "cork",
    "delft", "faro", "gdansk", "geneva", "genoa", "ghent", "graz", "helsinki", "krakow", "leeds",
    "lille", "lisbon", "lyon", "madrid", "malmo", "milan", "nantes", "naples", "oslo", "paris",
    "porto", "prague", "riga", "seville", "sofia", "tallinn", "turin", "vienna", "vilnius", "zagreb",
];

/// The site of a sensor in each city, with its climate in degrees Celsius.
struct Place {
    name: &'static str,
    mean: f64,
    /// The amplitude of the change between day and night.
    daily: f64,
    /// The amplitude of a cycle of under an hour, such as a thermostat's.
    cycle: f64,
}

#[rustfmt::skip]
const PLACES: [Place; 5] = [
    Place { name: "cellar", mean: 5.0, daily: 0.6, cycle: 0.6 },
    Place { name: "warehouse", mean: 16.0, daily: 2.0, cycle: 0.4 },
    Place { name: "office", mean: 21.5, daily: 1.5, cycle: 0.5 },
    Place { name: "server-room", mean: 27.0, daily: 1.0, cycle: 0.7 },
    Place { name: "roof", mean: 12.0, daily: 5.0, cycle: 0.5 },
];

/// One in this many devices is offline.
const OFFLINE_EVERY: usize = 16;

/// A device, by its index in the fleet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Device(usize);

impl Device {
    /// A device in the plot, which the banner tells the user to heat.
    pub(super) const PLOTTED: Self = Self(2);
    /// An offline device with waiting commands.
    pub(super) const OFFLINE: Self = Self(OFFLINE_EVERY - 1);

    pub(super) fn all() -> impl Iterator<Item = Self> + Clone {
        (0..CITIES.len() * PLACES.len()).map(Self)
    }

    pub(super) fn city(self) -> &'static str {
        CITIES[self.0 / PLACES.len()]
    }

    fn place(self) -> &'static Place {
        &PLACES[self.0 % PLACES.len()]
    }

    pub(super) fn client_id(self) -> String {
        format!("{}-{}", self.city(), self.place().name)
    }

    /// The Kafka key of the device's readings, which is their MQTT topic below [`SENSORS`].
    pub(super) fn key(self) -> String {
        format!("{}/{}", self.city(), self.place().name)
    }

    pub(super) fn command_topic(self) -> String {
        format!("{COMMANDS}/{}", self.client_id())
    }

    pub(super) fn is_online(self) -> bool {
        self.0 % OFFLINE_EVERY != Self::OFFLINE.0
    }

    /// The number of commands that are sent to the device after it has gone offline.
    pub(super) fn waiting_commands(self) -> usize {
        if self.is_online() {
            0
        } else {
            3 - self.0 / OFFLINE_EVERY % 4
        }
    }

    /// The seconds between two readings. The plotted devices are faster, so that the plot moves.
    fn period_s(self) -> i64 {
        if self.0 < PLACES.len() { 1 } else { 10 }
    }

    /// Whether the device takes a reading in this second since the Unix epoch.
    pub(super) fn is_due(self, second: i64) -> bool {
        (second + self.0 as i64) % self.period_s() == 0
    }

    /// Returns the time from `now_ms` to the device's next reading. The devices are spread over
    /// each second.
    pub(super) fn until_due(self, now_ms: i64) -> Duration {
        let period_ms = self.period_s() * 1000;
        let shifted_ms = now_ms + self.0 as i64 * 995;
        Duration::from_millis((period_ms - shifted_ms.rem_euclid(period_ms)).unsigned_abs())
    }

    /// Returns the reading at a time, with `heat` degrees added.
    pub(super) fn reading(self, time_ms: i64, heat: f64) -> Bytes {
        let place = self.place();
        let index = self.0 as f64;
        let seconds = time_ms as f64 / 1000.0;
        let wave = |period_s: f64| (TAU * seconds / period_s + index).sin();
        // The day is warmest at 15:00 UTC.
        let day = (TAU * (seconds / DAY_S as f64 - 15.0 / 24.0)).cos();
        let weather = wave(17_000.0) * 0.25;
        let noise = wave(170.0) * 0.35 + wave(47.0) * 0.15 + wave(7.3) * 0.08;
        let cycle = wave(2100.0 + index % 5.0 * 330.0) * 0.8 + noise;
        let region = (self.0 / PLACES.len() % 7) as f64 * 0.7;
        let change = place.daily * (day + weather) + place.cycle * cycle;
        let celsius = place.mean + region + change + heat;
        let humidity = 70.0 - place.mean - 2.0 * change;
        let battery = 100 - self.0 * 37 % 90;
        let json =
            format!(r#"{{"celsius":{celsius:.2},"humidity":{humidity:.1},"battery":{battery}}}"#);
        json.into()
    }
}
