//! The settings and the directory of a temporary node, which the demo shares with
//! `mainstem serve --temporary`.
//!
//! The demo's settings come from no file and no environment variable, so the demo can neither touch a
//! real node's data nor listen beyond loopback. Only in the container image does it listen on all
//! interfaces, which a published port needs.

use std::{
    fs::{self, DirBuilder},
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use mainstem_config::Sources;
use mainstem_env::Env;

use super::DemoArguments;

/// The key and the default port of each listener.
const LISTENERS: [(&str, u16); 4] = [
    ("admin.listen", 9404),
    ("kafka.listen", 9092),
    ("mqtt.listen", 1883),
    ("mqtt.ws.listen", 8083),
];

/// The settings of every temporary node.
const TEMPORARY: [(&str, &str); 2] = [
    // Temporary data needs no sync, and so no preallocated journal.
    ("mainstem.flush", "os"),
    ("group.initial.rebalance.delay.ms", "0"),
];

const DEMO: [(&str, &str); 10] = [
    // The warnings about the troubled devices would push the banner off the terminal.
    ("mainstem.log.level", "error"),
    // These two bound each partition, so that the demo may run for days.
    ("log.retention.bytes", "67108864"),
    ("log.segment.bytes", "8388608"),
    ("mqtt.sparkplug.metrics.topic", "plant-metrics"),
    // A rejected login and an ACL need security. Any client but the stored users may do everything.
    ("mainstem.security.enable", "true"),
    ("mainstem.bootstrap.user", "demo-admin"),
    ("super.users", "User:ANONYMOUS"),
    ("mqtt.allow.anonymous", "true"),
    ("mqtt.allow.unknown.user", "true"),
    ("listener.security.protocol.map", "kafka:PLAINTEXT"),
];

/// The data directory of a temporary node, under a random name in the system's temporary directory.
pub struct DemoDirectory {
    path: PathBuf,
    is_created: bool,
    /// The password of the demo's users.
    password: String,
}

fn setting(key: &str, value: impl ToString) -> (String, String) {
    (key.to_owned(), value.to_string())
}

impl DemoDirectory {
    /// Chooses the name of a demo's directory, and creates nothing yet.
    pub fn choose() -> Self {
        Self::with_prefix("mainstem-demo")
    }

    /// Like [`Self::choose`], for a name that begins with `prefix`.
    pub fn with_prefix(prefix: &str) -> Self {
        let name = format!("{prefix}-{:016x}", Env::real().random_u64());
        Self {
            path: std::env::temp_dir().join(name),
            is_created: false,
            password: format!("{:016x}", Env::real().random_u64()),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn password(&self) -> &str {
        &self.password
    }

    pub(super) fn password_file(&self) -> PathBuf {
        self.path.join("demo.password")
    }

    /// The file with a password that no user has.
    pub(super) fn old_password_file(&self) -> PathBuf {
        self.path.join("old.password")
    }

    /// Returns the settings of a node in this directory, with its listeners on free loopback ports.
    pub fn node_settings(&self) -> Vec<(String, String)> {
        let mut flags = vec![setting("data.dir", self.path.display())];
        flags.extend(LISTENERS.map(|(key, _)| setting(key, "127.0.0.1:0")));
        flags.extend(TEMPORARY.map(|(key, value)| setting(key, value)));
        flags
    }

    /// Creates the directory with the password files, for this user only. Fails if the name exists.
    pub fn create(&mut self) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.path)?;
        self.is_created = true;
        fs::write(self.password_file(), &self.password)?;
        fs::write(self.old_password_file(), "factory default")
    }

    /// Removes the directory with its content, if this value has created the directory.
    pub fn remove(&self) -> io::Result<()> {
        if self.is_created {
            fs::remove_dir_all(&self.path)?;
        }
        Ok(())
    }
}

impl DemoArguments {
    /// Makes the node reachable through the published ports of a container.
    pub fn listen_in_container(&mut self) {
        self.is_in_container = true;
    }

    /// Returns all the settings of the demo's node.
    pub fn sources(&self, directory: &DemoDirectory) -> Sources {
        let paths = [
            (
                "mainstem.bootstrap.password.file",
                directory.password_file(),
            ),
            // Without a file, the failed logins go to the terminal at any log level.
            ("mainstem.audit.file", directory.path.join("audit.log")),
        ];
        let mut flags = directory.node_settings();
        flags.extend(paths.map(|(key, path)| setting(key, path.display())));

        for (key, port) in LISTENERS {
            let mut address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            if self.free_ports || TcpListener::bind(address).is_err() {
                continue;
            }

            if self.is_in_container {
                address.set_ip(Ipv4Addr::UNSPECIFIED.into());
                flags.push(setting("insecure", true));
                if key == "kafka.listen" {
                    flags.push(setting("kafka.advertise", format!("127.0.0.1:{port}")));
                }
            }
            flags.push(setting(key, address));
        }

        flags.extend(DEMO.map(|(key, value)| setting(key, value)));
        Sources {
            flags,
            ..Sources::default()
        }
    }
}
