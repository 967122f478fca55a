//! The gauge of the session that is furthest behind. The gauge compares offsets and reads no
//! records, because counting the matching messages would read the log once per session.

use std::{sync::Arc, time::Duration};

use mainstem_env::metric;

use super::{inputs::CountInputs, offline::OfflineSessions, pacer::Pacer, sessions::SessionAdmin};
use crate::session::state::SessionEntry;

/// The pause between two scans of all sessions for the gauge of the longest backlog.
const PASS_PAUSE: Duration = Duration::from_secs(10);
/// The factor by which each pause of a scan exceeds the work before it, which limits the scan to
/// about 2% of a thread.
const REST_FACTOR: u32 = 50;

/// One scan for the longest backlog. A partition without a leader does not count.
struct BacklogScan<'a> {
    admin: &'a SessionAdmin,
    pacer: Pacer<'a>,
    inputs: CountInputs,
    longest: i64,
}

/// Registers the gauge of the longest MQTT session backlog, and starts the task that refreshes the
/// gauge.
pub(crate) fn start(admin: &Arc<SessionAdmin>) -> Result<(), prometheus::Error> {
    let gauge = metric!(admin.core.registry,
        IntGaugeVec "mainstem_mqtt_session_backlog_records_max" ["state"],
        "The most records, matching or not, that one MQTT session of this node has yet to pass, \
         by state (online or offline). Sessions that have been offline for over 7 days do not \
         count.")?;

    // Each state has its own task, so that a large offline fleet does not delay the online figure.
    for state in ["offline", "online"] {
        let gauge = gauge.with_label_values(&[state]);
        let own = admin.clone();
        let stop = admin.core.stop.clone();
        let refresh = async move {
            let mut last: Option<CountInputs> = None;
            loop {
                own.core.env.sleep_until_tick(PASS_PAUSE).await;
                if let Some(inputs) = &last
                    && inputs.are_current(&own).await
                {
                    continue;
                }

                let mut scan = BacklogScan::new(&own);
                if state == "online" {
                    gauge.set(Box::pin(scan.longest_online()).await);
                } else {
                    gauge.set(Box::pin(scan.longest_offline()).await);
                    last = Some(scan.inputs);
                }
            }
        };

        admin.core.spawn("mqtt backlog gauge", async move {
            stop.run_until_cancelled(refresh).await;
        });
    }

    Ok(())
}

impl<'a> BacklogScan<'a> {
    fn new(admin: &'a SessionAdmin) -> Self {
        Self {
            admin,
            pacer: Pacer::new(&admin.core.env, REST_FACTOR),
            inputs: CountInputs::new(admin),
            longest: 0,
        }
    }

    async fn longest_online(&mut self) -> i64 {
        for entries in self.admin.sessions.entries.runs() {
            for entry in entries {
                let is_online = entry.state.lock().is_online();
                if is_online {
                    self.measure(&entry).await;
                }
            }
            self.pacer.rest().await;
        }
        self.longest
    }

    async fn longest_offline(&mut self) -> i64 {
        let mut offline = OfflineSessions::new(&self.admin.sessions);
        while let Some(entries) = offline.step_recent(&mut self.inputs) {
            for entry in entries {
                self.measure(&entry).await;
            }
            self.pacer.rest().await;
        }
        self.longest
    }

    async fn measure(&mut self, entry: &SessionEntry) {
        let core = &self.admin.core;
        let mut behind = 0_i64;
        for (id, from) in self.admin.positions(entry) {
            let ends = self.inputs.ends(self.admin, id).await;
            let unread = ends
                .map(|ends| from.max(ends.log_start)..ends.committed_end)
                .map_or(0, |range| core.image().count_offsets(id, range));
            behind = behind.saturating_add(unread);
        }
        self.longest = self.longest.max(behind);
        self.pacer.rest().await;
    }
}
