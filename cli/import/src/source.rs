//! Reads the files that `mosquitto.conf` names: users, ACLs and the database.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    path::{Path, PathBuf},
};

use mainstem_broker::security::Acl;
use mainstem_mosquitto::{
    Database, DynamicUser, Stage, Version, parse_acls, parse_database, parse_dynamic_security,
    parse_passwords,
};

use super::{
    Failure, SUPER_USER, at,
    conf::{Conf, Line, flag},
    read,
};

const PLUGIN_OPTIONS: [&str; 4] = ["plugin", "auth_plugin", "global_plugin", "plugin_load"];
const DYNAMIC_SECURITY: &str = "mosquitto_dynamic_security";
const PASSWORD_PLUGIN: &str = "mosquitto_password_file";
const ACL_PLUGIN: &str = "mosquitto_acl_file";
/// Mosquitto's own plugins that have no effect on access rights.
const HARMLESS_PLUGINS: [&str; 2] = [SQLITE_PLUGIN, "mosquitto_sparkplug_aware"];
const SQLITE_PLUGIN: &str = "mosquitto_persist_sqlite";
const PASSWORD_FILE: [&str; 3] = [
    "password_file",
    "plugin_opt_password_file",
    "auth_opt_password_file",
];
const ACL_FILE: [&str; 3] = ["acl_file", "plugin_opt_acl_file", "auth_opt_acl_file"];
/// The import sets this key, so a warning that advises it does not apply.
pub(super) const USER_EXCEPTION: &str = "mqtt.allow.user.exception";

/// The users, ACLs and messages to store in the new node.
#[derive(Default)]
pub(super) struct MosquittoData {
    pub(super) users: BTreeMap<String, DynamicUser>,
    pub(super) acls: BTreeSet<Acl>,
    pub(super) database: Database,
    /// Whether a file or a plugin checked passwords.
    pub(super) has_passwords: bool,
    /// Whether a file or a plugin restricted topics.
    pub(super) has_rules: bool,
    pub(super) has_dynamic_security: bool,
    /// Whether a retained message is withheld if the publisher may not write to the topic.
    pub(super) checks_retained: bool,
    /// Whether a password, a certificate or a key can prove a user name. If not, all clients are
    /// anonymous.
    pub(super) proves_users: bool,
    pub(super) notes: Vec<String>,
    /// Descriptions of the messages that Mosquitto would deliver and the node will not.
    pub(super) lost: Vec<String>,
}

/// Returns the file name of a plugin, without the extension.
fn plugin_name(line: &Line) -> &str {
    let file = line.text.value.rsplit(['/', ' ', '\t']).next();
    file.and_then(|name| name.split('.').next())
        .unwrap_or_default()
}

/// Whether a file or a plugin checked passwords on this listener.
pub(super) fn checks_passwords(conf: &Conf, listener: usize) -> Result<bool, Failure> {
    is_guarded(conf, listener, PASSWORD_PLUGIN, "password_file")
}

/// Whether a file or a plugin restricted topics on this listener.
pub(super) fn checks_topics(conf: &Conf, listener: usize) -> Result<bool, Failure> {
    is_guarded(conf, listener, ACL_PLUGIN, "acl_file")
}

/// Whether dynamic security, `plugin` or the option `file` applies to this listener.
fn is_guarded(conf: &Conf, listener: usize, plugin: &str, file: &str) -> Result<bool, Failure> {
    let is_per_listener = conf.is_per_listener()?;
    let mut lines = conf.all(&PLUGIN_OPTIONS);
    lines.retain(|line| [DYNAMIC_SECURITY, plugin].contains(&plugin_name(line)));
    lines.extend(conf.all(&[file]));
    let mut uses = conf.all(&["plugin_use"]);
    uses.retain(|line| line.listener == listener);
    Ok(lines.iter().any(|line| match line.text.name.as_str() {
        "global_plugin" => true,
        "plugin_load" => {
            let name = line.text.words().next();
            uses.iter()
                .any(|plugin_use| plugin_use.text.words().next() == name)
        }
        _ => !is_per_listener || line.listener == listener,
    }))
}

// === impl MosquittoData ===

impl MosquittoData {
    pub(super) fn read(conf: &Conf, version: Option<Version>) -> Result<Self, Failure> {
        let mut source = Self {
            checks_retained: flag(conf.take(&["check_retain_source"]))?.unwrap_or(true),
            ..Self::default()
        };

        let file = |names: &[&str]| -> Result<Option<PathBuf>, Failure> {
            conf.take_one(names)?.map(Line::path).transpose()
        };
        if let Some(path) = file(&PASSWORD_FILE)? {
            source.read_passwords(&path)?;
        }

        if let Some(path) = file(&ACL_FILE)? {
            let parsed = parse_acls(&read(&path)?).map_err(at(&path))?;
            source.acls.extend(parsed.acls);
            let mut warnings = parsed.warnings;
            warnings.retain(|warning| !warning.text.contains(USER_EXCEPTION));
            source.note(&path, warnings);
            source.has_rules = true;
        }

        source.read_plugins(conf, version)?;
        if source.users.contains_key(SUPER_USER) {
            let reason =
                format!("Mosquitto has a user {SUPER_USER}, the name of the new super user");
            return Err(Failure(reason));
        }

        source.proves_users = source.has_passwords;
        for line in conf.all(&["use_identity_as_username", "use_subject_as_username"]) {
            source.proves_users |= line.flag()?;
        }

        source.read_database(conf)?;
        source.take_bridge_queues(conf);
        Ok(source)
    }

    /// Whether Mosquitto denied everything that the imported ACLs deny. Dynamic security may have
    /// allowed more.
    pub(super) fn has_exact_rules(&self) -> bool {
        self.has_rules && !self.has_dynamic_security
    }

    /// Removes the messages queued for Mosquitto's own bridges, and counts the messages as lost.
    /// Mosquitto keeps each such queue in a session to which no client will return.
    fn take_bridge_queues(&mut self, conf: &Conf) {
        let has_bridges = !conf.all(&["connection"]).is_empty();
        let named = conf.all(&["local_clientid"]);
        for (id, session) in &mut self.database.sessions {
            let is_bridge =
                id.starts_with("local.") || named.iter().any(|line| line.text.value == *id);
            if has_bridges && is_bridge {
                let before = session.exchanges.len();
                session
                    .exchanges
                    .retain(|exchange| exchange.stage != Stage::Outbound);
                let count = before - session.exchanges.len();
                if count > 0 {
                    self.lost.push(format!(
                        "session {id}: {count} messages that wait for a bridge"
                    ));
                }
            }
        }
    }

    /// Whether the import will publish an unreleased QoS 2 message, which then joins the backlog
    /// like any new message.
    pub(super) fn has_unreleased(&self) -> bool {
        self.database
            .sessions
            .values()
            .flat_map(|session| &session.exchanges)
            .any(|exchange| exchange.stage == Stage::Inbound)
    }

    fn note(&mut self, path: &Path, notes: impl IntoIterator<Item = impl Display>) {
        self.notes.extend(
            notes
                .into_iter()
                .map(|note| format!("{}: {note}", path.display())),
        );
    }

    fn read_passwords(&mut self, path: &Path) -> Result<(), Failure> {
        let file = read(path)?;
        for line in parse_passwords(&file).map_err(at(path))? {
            let user = DynamicUser {
                name: line.name,
                hash: Some(line.hash),
                roles: Vec::new(),
            };
            self.users.insert(user.name.clone(), user);
        }
        self.has_passwords = true;
        Ok(())
    }

    fn read_plugins(&mut self, conf: &Conf, version: Option<Version>) -> Result<(), Failure> {
        let mut dynamic = None;
        for line in conf.all(&PLUGIN_OPTIONS) {
            line.carry_over();
            match plugin_name(line) {
                DYNAMIC_SECURITY => dynamic = Some(line),
                PASSWORD_PLUGIN => self.has_passwords = true,
                ACL_PLUGIN => self.has_rules = true,
                name if HARMLESS_PLUGINS.contains(&name) => {
                    line.leave_out("Mainstem has no plugins, and does not read this one's data");
                    if name == SQLITE_PLUGIN {
                        self.lost
                            .push(format!("all messages that {name} has stored"));
                    }
                }
                _ => {
                    return Err(line.bad(
                        "Mainstem has no plugins, and this one may keep clients out: to import \
                         without it, remove the line from a copy of the file",
                    ));
                }
            }
        }

        for line in conf.all(&["plugin_use"]) {
            line.leave_out("one set of users and ACLs applies to all listeners");
        }

        let Some(dynamic) = dynamic else {
            return Ok(());
        };
        if self.has_passwords || self.has_rules {
            return Err(dynamic.bad(
                "together with a password or ACL file, this would grant more than it did: keep \
                 either the plugin or the files",
            ));
        }

        (self.has_passwords, self.has_rules) = (true, true);
        self.has_dynamic_security = true;
        let line = conf.take_one(&["plugin_opt_config_file", "auth_opt_config_file"])?;
        let missing = || Failure("dynamic security needs plugin_opt_config_file".to_owned());
        let path = line.ok_or_else(missing)?.path()?;
        // Mosquitto 2.0 does not start with these options.
        let needs_2_1 = !conf.all(&["global_plugin", "plugin_load"]).is_empty();
        let version = version.or_else(|| needs_2_1.then_some(Version::V2_1));
        let parsed = parse_dynamic_security(&read(&path)?, version).map_err(at(&path))?;

        self.users.extend(
            parsed
                .users
                .into_iter()
                .map(|user| (user.name.clone(), user)),
        );
        self.acls.extend(parsed.acls);
        self.note(&path, parsed.notes);
        Ok(())
    }

    fn read_database(&mut self, conf: &Conf) -> Result<(), Failure> {
        let value = |name| conf.take(&[name]).map(|line| line.text.value.as_str());
        let mut path = PathBuf::from(value("persistence_location").unwrap_or_default());
        path.push(value("persistence_file").unwrap_or("mosquitto.db"));
        if flag(conf.take(&["persistence", "retained_persistence"]))? != Some(true) {
            return Ok(());
        }
        if !path.try_exists().map_err(at(&path))? {
            self.note(&path, ["there is no such file, so no messages or sessions"]);
            return Ok(());
        }
        self.database = parse_database(&read(&path)?).map_err(at(&path))?;
        if self.database.is_snapshot {
            let note = "Mosquitto saved this while it ran: later messages and sessions are missing";
            self.note(&path, [note]);
        }
        Ok(())
    }
}
