//! The gauge of the session that is furthest behind. The gauge compares offsets and reads no
//! records, because counting the matching messages would read the log once per session.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, time::Duration};

use mainstem_log::Ends;
use mainstem_record::PartitionId;
use prometheus::{IntGaugeVec, Opts};

use super::sessions::{Scope, SessionAdmin};

/// The pause between two scans of all sessions for the gauge of the longest backlog.
const PASS_PAUSE: Duration = Duration::from_secs(10);
/// The time for which the scan for the longest session backlog works before pausing.
const SLICE: Duration = Duration::from_millis(1);
/// The pause between two bursts of the scan for the longest session backlog, which limits the scan
/// to about 2% of a thread.
const SLICE_PAUSE: Duration = Duration::from_millis(50);

/// Registers the gauge of the longest MQTT session backlog, and starts the task that refreshes the
/// gauge.
pub(crate) fn start(admin: &Arc<SessionAdmin>) -> Result<(), prometheus::Error> {
    let options = Opts::new(
        "mainstem_mqtt_session_backlog_records_max",
        "The most records, matching or not, that one MQTT session of this node has yet to pass, \
         by state (online or offline).",
    );
    let gauge = IntGaugeVec::new(options, &["state"])?;
    admin.core.registry.register(Box::new(gauge.clone()))?;
    let gauges = ["offline", "online"].map(|state| gauge.with_label_values(&[state]));
    let own = admin.clone();
    let stop = admin.core.stop.clone();
    let refresh = async move {
        loop {
            own.core.env.sleep(PASS_PAUSE).await;
            let longest = Box::pin(longest(&own)).await;
            for (gauge, records) in gauges.iter().zip(longest) {
                gauge.set(records);
            }
        }
    };
    admin.core.spawn("mqtt backlog gauge", async move {
        stop.run_until_cancelled(refresh).await;
    });
    Ok(())
}

/// Returns the longest backlog among offline sessions and among online sessions, in that order. A
/// partition without a leader does not count.
async fn longest(admin: &SessionAdmin) -> [i64; 2] {
    let core = &admin.core;
    let mut longest = [0; 2];
    let mut known = BTreeMap::<PartitionId, Option<Ends>>::new();
    let mut after = None::<Arc<str>>;
    let mut resumed = core.env.now();
    loop {
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let ids = admin.client_ids(from, Scope::All);
        after = ids.last().cloned();
        if after.is_none() {
            return longest;
        }
        for client_id in ids {
            if core.env.now().saturating_sub(resumed) >= SLICE {
                core.env.sleep(SLICE_PAUSE).await;
                resumed = core.env.now();
            }
            let Some(view) = admin.view(&client_id, Scope::All) else {
                continue;
            };
            let is_online = view.entry.state.lock().online;
            let mut behind = 0_i64;
            for (id, from) in admin.positions(&view.entry) {
                let ends = match known.get(&id) {
                    Some(ends) => *ends,
                    None => core.leader_ends(id).await.ok(),
                };
                known.insert(id, ends);
                let unread = ends.map(|ends| from.max(ends.log_start)..ends.committed_end);
                let unread = unread.map_or(0, |range| core.image().count_offsets(id, range));
                behind = behind.saturating_add(unread);
            }
            let longest = &mut longest[usize::from(is_online)];
            *longest = behind.max(*longest);
        }
    }
}
