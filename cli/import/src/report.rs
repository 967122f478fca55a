//! The report of a finished import, as text or JSON.

use std::path::PathBuf;

use mainstem_process::escape;
use serde_json::json;

use crate::{CONFIG, PASSWORD, SUPER_USER, store::StoreReport};

pub(super) struct Report {
    pub(super) dir: PathBuf,
    pub(super) users: usize,
    pub(super) acls: usize,
    /// The result of storing the data. The notes cover the whole import.
    pub(super) stored: StoreReport,
    pub(super) has_security: bool,
    /// The names of the links, which are all paused.
    pub(super) links: Vec<String>,
}

impl Report {
    pub(super) fn text(&self) -> String {
        let stored = &self.stored;
        let mut lines = vec![format!(
            "Imported into {}: {} users, {} ACLs, {} retained messages, {} sessions, {} queued messages",
            self.dir.display(),
            self.users,
            self.acls,
            stored.retained,
            stored.sessions,
            stored.queued,
        )];

        if !stored.notes.is_empty() {
            lines.push("Not carried over, or not exactly:".to_owned());
            lines.extend(stored.notes.iter().map(|note| format!("  {note}")));
        }
        if !stored.lost.is_empty() {
            lines.push("Lost, although Mosquitto would have delivered them:".to_owned());
            lines.extend(stored.lost.iter().map(|loss| format!("  {loss}")));
        }

        if self.has_security {
            let file = self.path(PASSWORD);
            lines.push(format!(
                "The password of the super user {SUPER_USER} is in {file}"
            ));
        }
        let config = self.path(CONFIG);
        lines.push(format!("Start the node: mainstem serve --config {config}"));
        for name in &self.links {
            lines.push(format!("Then start its link: mainstem link resume {name}"));
        }

        let lines: Vec<_> = lines.iter().map(|line| escape::line(line)).collect();
        lines.join("\n")
    }

    pub(super) fn json(&self) -> String {
        let report = json!({
            "directory": self.dir.to_string_lossy(),
            "config": self.path(CONFIG),
            "users": self.users,
            "acls": self.acls,
            "retained_messages": self.stored.retained,
            "sessions": self.stored.sessions,
            "queued_messages": self.stored.queued,
            "notes": self.stored.notes,
            "lost": self.stored.lost,
            "super_user": self.has_security.then_some(SUPER_USER),
            "password_file": self.has_security.then(|| self.path(PASSWORD)),
            "paused_links": self.links,
        });
        escape::json(&format!("{report:#}"))
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }
}
