//! The operator's command that makes an MQTT link send its records again, and its warnings.

use mainstem_admin_types::{
    common::Error,
    links::{ResendCounts, Rewound},
};
use mainstem_broker::Caller;
use mainstem_env::BoxFuture;
use mainstem_metadata::links::Link;
use mainstem_record::TimestampMs;
use serde::{Deserialize, Serialize};

use super::{Answer, Links, ORDER_WAIT, Request, link_of};
use crate::{
    metrics::Skip,
    rewind,
    spec::{self, Kind},
    supervisor::Supervisor,
};

/// The reasons for which a resent record is skipped, each with the cause that a note names.
const SKIP_CAUSES: [(Skip, &str); 4] = [
    (Skip::MaxAge, "--max-age"),
    (Skip::NotConnected, "--live or --live-qos0"),
    (Skip::Expired, "message expiry"),
    (Skip::NotAuthorized, "the ACLs of the link's user"),
];

/// A rewind or its preview, for the node that runs the link.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RewindOrder {
    name: String,
    id: u64,
    revision: u64,
    time_ms: i64,
    is_dry_run: bool,
}

impl RewindOrder {
    pub(super) async fn carry_out(self, supervisor: &Supervisor) -> Result<Answer, Error> {
        let carried_out = async {
            let link = supervisor
                .running(&self.name, self.id, self.revision)
                .await?;
            Some(rewind::run(&link, TimestampMs(self.time_ms), self.is_dry_run).await)
        };

        let env = supervisor.node.env();
        match env.timeout(ORDER_WAIT, Box::pin(carried_out)).await {
            Ok(Some(Ok(counts))) => Ok(Answer::Resend(counts)),
            Ok(Some(Err(failure))) => Err(Error::Unavailable(failure.reason.to_string())),
            Ok(None) | Err(_) => Err(Error::Unavailable(format!(
                "link {} did not answer; check its lag before you try again",
                self.name
            ))),
        }
    }
}

/// Returns the warnings of a rewind.
fn notes(link: &Link, counts: &ResendCounts) -> Vec<String> {
    let mut notes = Vec::new();
    for (why, cause) in SKIP_CAUSES {
        if let Some(count) = counts.skipped.get(why.label()) {
            notes.push(format!("the link will skip {count} because of {cause}"));
        }
    }
    if counts.uncounted > 0 {
        let count = counts.uncounted;
        notes.push(format!("up to {count} further records were not counted"));
    }
    if counts.records == 0 && counts.uncounted == 0 {
        return notes;
    }

    notes.push(
        "the remote's subscribers and consumers get these records again, so commands among them \
         repeat"
            .to_owned(),
    );
    if !spec::marks_resent(&link.spec) {
        notes.push(
            "this link sends no user properties, so a Mainstem remote may take a resent record as \
             a last value"
                .to_owned(),
        );
    }
    if link.paused {
        notes.push("the link is paused, and sends them after `link resume`".to_owned());
    }
    notes
}

impl Links {
    /// Makes an MQTT link send its outbound records from `time_ms` on again. No position moves
    /// forward. With `dry_run`, only counts the records.
    pub fn rewind<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        time_ms: i64,
        dry_run: bool,
    ) -> BoxFuture<'a, Result<Rewound, Error>> {
        Box::pin(async move {
            let image = self.permit(caller).await?;
            let link = link_of(&image, name)?;
            if time_ms < 0 {
                return Err(Error::Invalid("the time must not be negative".to_owned()));
            }
            if Kind::of(&link.spec) != Kind::Mqtt || link.spec.out.is_empty() {
                let text = "only an MQTT link with --out can be rewound";
                return Err(Error::Invalid(text.to_owned()));
            }

            let order = RewindOrder {
                name: name.to_owned(),
                id: link.id,
                revision: link.revision,
                time_ms,
                is_dry_run: dry_run,
            };
            let Answer::Resend(counts) = self.ask(name, Request::Rewind(order)).await? else {
                return Err(Error::Unavailable("unexpected response".to_owned()));
            };
            if !dry_run {
                self.audit(caller, "rewind-link", &format!("{name} to_ms={time_ms}"));
            }

            Ok(Rewound {
                name: name.to_owned(),
                dry_run,
                notes: notes(&link, &counts),
                counts,
            })
        })
    }
}
