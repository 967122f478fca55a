//! Samples the lag time of the groups that this node coordinates, for the gauge and the trend.
//!
//! A sample has one lag time per topic, so that a trend can omit the topics that its caller may not
//! describe.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use mainstem_admin_types::lag_time::LagTime;
use mainstem_broker_mqtt::lag_time::{LagHistory, SAMPLE_INTERVAL, set_gauge};
use mainstem_env::metric;
use parking_lot::Mutex;
use prometheus::IntGaugeVec;

use super::{Snapshot, commits_of};
use crate::{Operator, rpc::internal_caller};

/// The maximum number of groups whose offsets are read concurrently.
const SNAPSHOTS_MAX: usize = 16;
/// The time that each sampled commit adds to the interval, which limits the searches of the leaders
/// to 500 per second and coordinator.
const COMMIT_PAUSE: Duration = Duration::from_millis(2);
/// The longest pause, which must stay below the lifetime of the leaders' bookmarks.
const PAUSE_MAX: Duration = Duration::from_secs(40);

/// A group's lag time in each of its topics.
pub(super) type TopicLagTimes = BTreeMap<String, LagTime>;

/// The recent samples of the groups that this node coordinates, by group id.
#[derive(Default)]
pub(crate) struct LagSamples(Mutex<BTreeMap<String, LagHistory<TopicLagTimes>>>);

// === impl LagSamples ===

impl LagSamples {
    /// Returns the sample from which a group's trend is measured. Empty if there is none yet.
    pub(super) fn baseline(&self, id: &str, now: Duration) -> TopicLagTimes {
        let histories = self.0.lock();
        let sample = histories.get(id).and_then(|history| history.baseline(now));
        sample.cloned().unwrap_or_default()
    }
}

// === impl Operator ===

impl Operator {
    /// Registers the gauge, and samples until the node stops or the operator is dropped.
    pub(crate) fn start_lag_sampler(&self) -> Result<(), prometheus::Error> {
        let core = self.core().clone();
        let gauge = metric!(core.registry,
            IntGaugeVec "mainstem_consumer_group_lag_seconds" ["group"],
            "Age of the oldest record that a consumer group has not committed, or a share group \
             has not finished."
        )?;

        let stop = core.stop.clone();
        let state = Arc::downgrade(&self.0);
        let sampling = async move {
            let mut pause = SAMPLE_INTERVAL;
            loop {
                core.env.sleep_until_tick(pause).await;
                let Some(operator) = state.upgrade().map(Self) else {
                    return;
                };
                operator.0.first_unread.drop_unused(core.env.now());
                let commits = Box::pin(operator.sample_lag(&gauge)).await;
                let earned = COMMIT_PAUSE * u32::try_from(commits).unwrap_or(u32::MAX);
                pause = earned.clamp(SAMPLE_INTERVAL, PAUSE_MAX);
            }
        };

        self.core().spawn("consumer lag time", async move {
            stop.run_until_cancelled(sampling).await;
        });
        Ok(())
    }

    /// Takes one sample of each group, and returns the number of commits.
    async fn sample_lag(&self, gauge: &IntGaugeVec) -> usize {
        let labels = self.0.broker.groups().lag_labels();
        let snapshots = self.own_snapshots(labels.keys().cloned().collect()).await;
        let commits = commits_of(&snapshots);
        let ends = self.ends_of(&commits).await;
        let times = self.lag_times(&commits, &ends).await;

        let now = self.core().env.now();
        let mut histories = self.0.lag_samples.0.lock();
        histories.retain(|id, _| labels.contains_key(id));
        let mut lags = Vec::new();
        for snapshot in &snapshots {
            let id = &snapshot.group.id;
            let mut sample = TopicLagTimes::new();
            for commit in &snapshot.commits {
                let of_topic = sample.entry(commit.topic.clone()).or_insert(LagTime::ZERO);
                *of_topic = of_topic.longest(times.of(commit));
            }
            let longest = sample.values().copied().reduce(LagTime::longest);
            if let Some(lag) = longest.filter(|lag| *lag != LagTime::UNKNOWN) {
                lags.push((labels[id].clone(), lag));
                histories.entry(id.clone()).or_default().push(now, sample);
            }
        }

        set_gauge(gauge, lags);
        commits.len()
    }

    /// Returns the groups among `ids` whose offsets can be read within one interval.
    async fn own_snapshots(&self, ids: Vec<String>) -> Vec<Snapshot> {
        let caller = &internal_caller();
        let reads = stream::iter(ids).map(|id| async move {
            tokio::task::yield_now().await;
            self.snapshot(caller, &id).await
        });
        let results = reads.buffer_unordered(SNAPSHOTS_MAX);
        let timely = results.take_until(self.core().env.sleep(SAMPLE_INTERVAL));
        timely.flat_map(stream::iter).collect().await
    }
}
