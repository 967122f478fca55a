//! Converts Mosquitto's bridges (the `connection` sections) to links.
//!
//! A bridge has prefixes on each `topic` line, but a link has only one pair of prefixes. A bridge
//! therefore becomes one link for each distinct pair.

use std::{fs, os::unix::fs::DirBuilderExt, path::PathBuf};

use mainstem_links::{LinkSpec, check_loops, validate};

use super::{
    Failure, SUPER_USER, at,
    conf::{Conf, Line, flag, last_of},
    create, read,
};

const DEFAULT_PORT: u16 = 1883;
const DEFAULT_KEEP_ALIVE_S: u16 = 60;
/// The longest base name of a link, which leaves room for a numeric suffix.
const NAME_CHARS_MAX: usize = 60;

/// Bridge options, each with the value at which a bridge behaves like a link.
const EQUIVALENT_VALUES: [(&str, &str); 4] = [
    ("bridge_insecure", "false"),
    ("bridge_require_ocsp", "false"),
    ("bridge_tls_version", "tlsv1.2"),
    ("start_type", "automatic"),
];

/// The links converted from the bridges. Must not implement `Debug`, because the fields hold
/// passwords and keys.
#[derive(Default)]
pub(super) struct Bridges {
    pub(super) links: Vec<(String, LinkSpec)>,
    pub(super) secrets_dir: PathBuf,
    /// The name and content of each secret file that a link refers to.
    secrets: Vec<(String, Vec<u8>)>,
    pub(super) notes: Vec<String>,
}

/// A `connection` line and the lines up to the next `connection` line.
struct Section<'a>(&'a [Line]);

/// The outbound messages that Mosquitto keeps for a bridge without a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Queued {
    None,
    AboveQos0,
    All,
}

/// Splits a `topic` line into words, up to a comment. A quoted pattern may contain spaces, and `""`
/// is an empty word. Returns `None` if the closing quote is missing.
fn topic_words(value: &str) -> Option<impl Iterator<Item = &str>> {
    let (pattern, rest) = match value.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => value.split_once([' ', '\t']).unwrap_or((value, "")),
    };
    let others = rest
        .split_ascii_whitespace()
        .take_while(|word| !word.starts_with('#'))
        .map(|word| if word == "\"\"" { "" } else { word });
    Some([pattern].into_iter().chain(others))
}

// === impl Bridges ===

impl Bridges {
    pub(super) fn of(
        conf: &Conf,
        has_security: bool,
        secrets_dir: PathBuf,
    ) -> Result<Self, Failure> {
        let mut bridges = Self {
            secrets_dir,
            ..Self::default()
        };
        let queues_qos_0 = conf
            .all(&["queue_qos0_messages"])
            .last()
            .map(|line| line.flag())
            .transpose()?
            == Some(true);
        for section in conf.bridges().map(Section) {
            let psk = section.all(&["bridge_psk", "bridge_identity"]);
            let links = bridges.links.len();
            let secrets = bridges.secrets.len();
            let notes = bridges.notes.len();
            let added = if psk.is_empty() {
                bridges.add(&section, has_security, queues_qos_0)?
            } else {
                Err("a link cannot log in with a pre-shared key".to_owned())
            };
            section.0[0].carry_over();
            if let Err(why) = added {
                bridges.links.truncate(links);
                bridges.secrets.truncate(secrets);
                bridges.notes.truncate(notes);
                let note = format!("the bridge is left out: {why}");
                bridges.notes.push(section.0[0].note(&note));
            }
        }
        Ok(bridges)
    }

    /// Adds the links for one bridge. The inner error explains why the bridge cannot become a link.
    fn add(
        &mut self,
        section: &Section<'_>,
        has_security: bool,
        queues_qos_0: bool,
    ) -> Result<Result<(), String>, Failure> {
        let connection = &section.0[0];
        let name = self.unused_name(&Vec::from_iter(connection.text.words()).join(" "));
        let known = self.links.len();
        let mut common = self.remote(section, &name)?;
        let local_user = section.text(&["local_username"]);
        common.local_user = has_security.then(|| local_user.unwrap_or_else(|| SUPER_USER.into()));

        let mut specs = section.topics(&common, section.queued(queues_qos_0)?)?;
        if specs.is_empty() {
            return Ok(Err("it has no topic that a link can carry".to_owned()));
        }

        // The first link inherits the remote session and the commands queued there, so a link with
        // inbound topics must come first.
        specs.sort_by_key(|spec| spec.inbound.is_empty());
        if specs.len() > 1 {
            self.notes.push(connection.note(&format!(
                "it becomes {} links, one for each pair of prefixes; only {name} has its client \
                 id, and takes what waits at the remote for its own topics",
                specs.len()
            )));
        }

        for (number, mut spec) in specs.into_iter().enumerate() {
            let name = self.unused_name(&name);
            if number > 0 {
                spec.client_id = None;
                spec.state_topic = None;
                spec.local_state_topic = None;
            }
            let others = self.links.iter().map(|(name, spec)| (name.as_str(), spec));
            let checked = validate(&name, &spec).and_then(|()| check_loops(&name, &spec, others));
            if let Err(why) = checked {
                return Ok(Err(why));
            }
            self.links.push((name, spec));
        }

        if self
            .links
            .iter()
            .skip(known)
            .any(|(_, spec)| !spec.out.is_empty())
        {
            self.notes.push(connection.note(
                "a message that the remote rejects is set aside instead of dropped; `mainstem link show` \
                 lists such messages",
            ));
        }

        let skips = |(_, spec): &(String, LinkSpec)| spec.live_qos0 || !spec.live.is_empty();
        if self.links[known..].iter().any(skips) {
            self.notes.push(connection.note(&format!(
                "what Mosquitto would not queue during an outage is not sent afterwards; `mainstem link \
                 alter {name} --reset live --reset live-qos0` sends it"
            )));
        }

        if let Some(user) = &common.local_user {
            let rights = match user.as_str() {
                SUPER_USER => {
                    "so its link runs as the super user, and only its topics limit it".to_owned()
                }
                _ => format!("but its link needs the user {user}, and obeys that user's ACLs"),
            };
            self.notes.push(connection.note(&format!(
                "Mosquitto applies no ACL to a bridge, {rights}; `mainstem link alter {name} --as \
                 USER` changes that"
            )));
        }

        Ok(Ok(()))
    }

    /// Builds the part of the spec that all links of a bridge share: everything except the topics.
    fn remote(&mut self, section: &Section<'_>, name: &str) -> Result<LinkSpec, Failure> {
        section.mark_equivalents();

        let mut keep = |suffix: &str, content: Vec<u8>| {
            self.secrets.push((format!("{name}.{suffix}"), content));
            format!("{name}.{suffix}")
        };
        let password = section.text(&["remote_password", "password"]);
        let password_file = password.map(|text| keep("password", text.into_bytes()));

        let mut copy = |option: &str, suffix: &str| -> Result<Option<String>, Failure> {
            let Some(line) = section.take(&[option]) else {
                return Ok(None);
            };
            let original = line.path()?;
            let copy = keep(suffix, read(&original)?);
            self.notes.push(line.note(&format!(
                "{} is copied to {}; the link reads only the copy, so a renewal must write there",
                original.display(),
                self.secrets_dir.join(&copy).display()
            )));
            Ok(Some(copy))
        };
        let ca = copy("bridge_cafile", "ca.pem")?;
        let is_tls = ca.is_some()
            || !section.all(&["bridge_capath"]).is_empty()
            || flag(section.take(&["bridge_tls_use_os_certs"]))? == Some(true);

        let keep_alive = section.take(&["keepalive_interval"]).map(Line::number);
        let client_id = section
            .text(&["remote_clientid", "clientid"])
            .unwrap_or_else(|| section.default_client_id());
        let packet_bytes_max = section.take(&["bridge_max_packet_size"]).map(Line::number);
        let protocol = section.protocol()?;
        let state_topic = section.state_topic(&client_id)?;
        let is_local_only = flag(section.take(&["notifications_local_only"]))? == Some(true);

        Ok(LinkSpec {
            // Mosquitto accepts certificates that rustls does not.
            tls_provider: is_tls.then(|| "openssl".to_owned()),
            max_packet_size: packet_bytes_max.transpose()?.filter(|bytes| *bytes > 0),
            state_topic: if is_local_only {
                None
            } else {
                state_topic.clone()
            },
            local_state_topic: state_topic,
            clean_session: flag(section.take(&["cleansession"]))? == Some(true),
            round_robin: flag(section.take(&["round_robin"]))? == Some(true),
            no_bridge_bit: flag(section.take(&["try_private"]))? == Some(false) && protocol != "5",
            url: section.url(is_tls)?,
            user: section.text(&["remote_username", "username"]),
            password_file,
            ca,
            cert: is_tls
                .then(|| copy("bridge_certfile", "cert.pem"))
                .transpose()?
                .flatten(),
            key: is_tls
                .then(|| copy("bridge_keyfile", "key.pem"))
                .transpose()?
                .flatten(),
            alpn: match section.text(&["bridge_alpn"]) {
                Some(alpn) if is_tls => vec![alpn],
                _ => Vec::new(),
            },
            protocol: Some(protocol.to_owned()),
            client_id: Some(client_id),
            keep_alive: Some(keep_alive.transpose()?.unwrap_or(DEFAULT_KEEP_ALIVE_S)),
            no_retain: flag(section.take(&["bridge_outgoing_retain"]))? == Some(false),
            ..LinkSpec::default()
        })
    }

    /// Converts `wanted` to a legal link name, and appends a number if the name is taken.
    fn unused_name(&self, wanted: &str) -> String {
        let legal = |char: char| {
            if char.is_ascii_alphanumeric() || "_-".contains(char) {
                char
            } else {
                '_'
            }
        };
        let base: String = wanted.chars().take(NAME_CHARS_MAX).map(legal).collect();
        let mut name = base.clone();
        let mut number = 1;
        while self.links.iter().any(|(other, _)| *other == name) {
            number += 1;
            name = format!("{base}-{number}");
        }
        name
    }

    pub(super) fn write_secrets(&self) -> Result<(), Failure> {
        if self.secrets.is_empty() {
            return Ok(());
        }

        let dir = &self.secrets_dir;
        let created = fs::DirBuilder::new().mode(0o700).create(dir);
        created.map_err(at(dir))?;
        for (name, content) in &self.secrets {
            create(&dir.join(name), 0o600, content)?;
        }
        let synced = fs::File::open(dir).and_then(|dir| dir.sync_all());
        synced.map_err(at(dir))
    }
}

// === impl Section ===

impl<'a> Section<'a> {
    fn all(&self, names: &[&str]) -> Vec<&'a Line> {
        let is_named = |line: &&Line| names.contains(&line.text.name.as_str());
        self.0.iter().filter(is_named).collect()
    }

    fn take(&self, names: &[&str]) -> Option<&'a Line> {
        last_of(&self.all(names))
    }

    fn text(&self, names: &[&str]) -> Option<String> {
        self.take(names).map(|line| line.text.value.clone())
    }

    fn mark_equivalents(&self) {
        for line in self.all(&["bridge_insecure"]) {
            line.leave_out(
                "a link always verifies the remote's certificate and name; if the certificate has another \
                 name than the host, give it to `mainstem link alter --tls-server-name`",
            );
        }
        for line in self.all(&["bridge_capath"]) {
            line.leave_out("without bridge_cafile, the link trusts the system's CAs");
        }
        for (name, value) in EQUIVALENT_VALUES {
            for line in self.all(&[name]).iter().filter(|line| line.word() == value) {
                line.carry_over();
            }
        }
    }

    fn default_client_id(&self) -> String {
        let system = rustix::system::uname();
        let host = system.nodename().to_string_lossy();
        format!("{host}.{}", self.0[0].word())
    }

    /// Returns the topic for the bridge's notifications, which Mosquitto enables by default.
    fn state_topic(&self, client_id: &str) -> Result<Option<String>, Failure> {
        if flag(self.take(&["notifications"]))? == Some(false) {
            return Ok(None);
        }

        let usual = || format!("$SYS/broker/connection/{client_id}/state");
        Ok(Some(
            self.text(&["notification_topic"]).unwrap_or_else(usual),
        ))
    }

    /// Builds the link's URL. As in Mosquitto, the port follows the last colon of an address.
    fn url(&self, is_tls: bool) -> Result<String, Failure> {
        let line = self
            .take(&["address", "addresses"])
            .ok_or_else(|| self.0[0].bad("the bridge has no address"))?;

        let address = |word: &str| match word.rsplit_once(':') {
            None => format!("{word}:{DEFAULT_PORT}"),
            Some((host, port)) if host.contains(':') && !host.starts_with('[') => {
                format!("[{host}]:{port}")
            }
            Some(_) => word.to_owned(),
        };
        let hosts: Vec<_> = line.text.words().map(address).collect();
        let scheme = if is_tls { "mqtts" } else { "mqtt" };
        Ok(format!("{scheme}://{}", hosts.join(",")))
    }

    fn protocol(&self) -> Result<&'static str, Failure> {
        let Some(line) = self.take(&["bridge_protocol_version"]) else {
            return Ok("3.1.1");
        };
        match line.word() {
            "mqttv50" => return Ok("5"),
            "mqttv311" => {}
            "mqttv31" => line.leave_out("the link uses MQTT 3.1.1"),
            _ => return Err(line.bad("expected mqttv31, mqttv311 or mqttv50")),
        }
        Ok("3.1.1")
    }

    fn queued(&self, queues_qos_0: bool) -> Result<Queued, Failure> {
        let last = |name: &str| self.all(&[name]).pop();
        let clean = self
            .take(&["local_cleansession"])
            .or_else(|| last("cleansession"));
        let is_lazy = last("start_type").is_some_and(|line| line.word() == "lazy");
        Ok(if clean.map(Line::flag).transpose()? == Some(true) {
            Queued::None
        } else if queues_qos_0 || is_lazy {
            Queued::All
        } else {
            Queued::AboveQos0
        })
    }

    /// Parses the lines `topic PATTERN [out|in|both [QOS [LOCAL_PREFIX [REMOTE_PREFIX]]]]` into one
    /// link for each pair of prefixes.
    fn topics(&self, common: &LinkSpec, queued: Queued) -> Result<Vec<LinkSpec>, Failure> {
        let mut specs: Vec<LinkSpec> = Vec::new();
        for line in self.all(&["topic"]) {
            let mut words = topic_words(&line.text.value)
                .ok_or_else(|| line.bad("the closing quote is missing"))?;
            let [pattern, direction, qos, local, remote] =
                ["", "out", "0", "", ""].map(|default| words.next().unwrap_or(default));
            let direction = direction.to_ascii_lowercase();
            if !["out", "in", "both"].contains(&&*direction) || !["0", "1", "2"].contains(&qos) {
                return Err(line.bad("expected a pattern, then out, in or both, then a QoS"));
            }
            if pattern.is_empty() && (local.is_empty() || remote.is_empty()) {
                return Err(line.bad("an empty pattern needs a local and a remote topic"));
            }

            let is_live = direction != "in"
                && (queued == Queued::None || (queued == Queued::AboveQos0 && qos == "0"));
            match qos {
                "1" => line.carry_over(),
                _ => line.leave_out("the link carries these topics at QoS 1"),
            }

            let is_same =
                |spec: &LinkSpec| spec.local_prefix == local && spec.remote_prefix == remote;
            let place = specs.iter().position(is_same).unwrap_or_else(|| {
                specs.push(LinkSpec {
                    local_prefix: local.to_owned(),
                    remote_prefix: remote.to_owned(),
                    ..common.clone()
                });
                specs.len() - 1
            });
            let spec = &mut specs[place];

            for (opposite, filters) in [("in", &mut spec.out), ("out", &mut spec.inbound)] {
                if direction != opposite && !filters.iter().any(|filter| filter == pattern) {
                    filters.push(pattern.to_owned());
                }
            }
            if direction != "in" {
                spec.live_qos0 = queued == Queued::AboveQos0;
                // As in a subscription, the last line with a pattern decides its QoS.
                spec.live.retain(|live| live != pattern);
                spec.live.extend(is_live.then(|| pattern.to_owned()));
            }
        }

        for spec in &mut specs {
            // Mosquitto queues a message if any line that matches it does.
            let mut waiting = spec.out.clone();
            waiting.retain(|out| !spec.live.contains(out));
            let is_queued = |live: &String| {
                waiting
                    .iter()
                    .any(|out| mainstem_broker::filter_covers(out, live))
            };
            spec.live.retain(|live| !is_queued(live));
        }

        Ok(specs)
    }
}
