//! Lists shared subscriptions with their members, waiting messages and lag time.
//!
//! Every node knows the names of all groups, but only a coordinator knows a group's position. So
//! the node that is asked chooses the names of a page, and the coordinators measure those groups.

mod sampler;
mod unfinished;

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::{
    common::{Error, Page, Unreachable},
    lag_time::LagTime,
    mqtt::{Device, MessageCount, SharedSubscription},
};
use mainstem_broker_core::{Caller, query::page::Paging};
use mainstem_broker_mapping::topic;
use mainstem_env::BoxFuture;

pub(crate) use self::sampler::ShareLagSampler;
use self::unfinished::UnfinishedReader;
use super::{
    MqttAdmin, check_topic,
    inputs::CountInputs,
    rpc::{Answer, Request},
};
use crate::{session::state::SessionEntry, share::name::filter_of};

const PREFIX: &str = "$share/";
/// The maximum number of shared subscriptions that one request measures.
const MEASURED_MAX: usize = 50;
/// The maximum bytes of the log that are read to count one group's messages.
const COUNT_BYTES_MAX: usize = 4 << 20;
/// The time after which a request stops counting, and only looks for each partition's first message.
const COUNT_TIME: Duration = Duration::from_millis(500);
/// The time after which a measurement gives up. A calling node waits twice as long.
const MEASURE_WAIT: Duration = Duration::from_secs(5);

fn unmeasured(filter: String) -> SharedSubscription {
    SharedSubscription {
        filter,
        node: None,
        online_members: None,
        offline_members: None,
        waiting: MessageCount {
            messages: 0,
            complete: false,
        },
        lost: 0,
        lag_time: LagTime::UNKNOWN,
    }
}

/// Returns a session's shared subscriptions, for [`MqttAdmin::measure_shared_of`]. One entry beyond
/// the limit stays unmeasured, and so shows that more messages may wait.
pub(super) fn of_session(entry: &SessionEntry) -> Vec<SharedSubscription> {
    let state = entry.state.lock();
    let shared = state
        .subscriptions()
        .values()
        .filter(|one| one.group.is_some());
    let listed = shared.take(MEASURED_MAX + 1);
    listed.map(|one| unmeasured(one.full.to_string())).collect()
}

impl MqttAdmin {
    /// Lists the shared subscriptions whose filters `caller` may describe, ordered by group and
    /// filter. `topic` selects the matching filters.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad topic, limit or cursor.
    pub fn shared_subscriptions<'a>(
        &'a self,
        caller: &'a Caller,
        topic: Option<&'a str>,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<SharedSubscription>, Error>> {
        Box::pin(async move {
            topic.map_or(Ok(()), check_topic)?;
            let range = paging.range()?;

            let sight = self.sight(caller);
            let is_selected = |name: &Arc<str>| {
                let filter = filter_of(name);
                range.after.as_deref() < Some(&**name)
                    && topic.is_none_or(|topic| topic::matches(filter, topic))
                    && sight.shows(filter)
            };
            let capped = Paging {
                cursor: None,
                limit: range.limit.min(MEASURED_MAX),
            };

            let names = self.0.share_lag.coordinator.stored_names(usize::MAX);
            let mut page = capped
                .page(names.into_iter().filter(is_selected), ToString::to_string)?
                .filter_map(|name| Some(unmeasured(format!("{PREFIX}{name}"))));
            page.unreachable = self.measure_shared(&mut page.items).await;
            Ok(page)
        })
    }

    /// Measures a device's shared subscriptions. The result omits those that `caller` may not see.
    pub(super) async fn measure_shared_of(&self, caller: &Caller, device: &mut Device) {
        self.measure_shared(&mut device.shared).await;
        let sight = self.sight(caller);
        device
            .shared
            .retain(|shared| sight.shows_filter(&shared.filter));
    }

    /// Replaces each item with its coordinator's measurement, and returns the nodes that have not answered.
    async fn measure_shared(&self, items: &mut [SharedSubscription]) -> Vec<Unreachable> {
        if items.is_empty() {
            return Vec::new();
        }
        let filters = items.iter().map(|item| item.filter.clone());
        let request = Request::Shared(filters.take(MEASURED_MAX).collect());
        let answers = self.ask_all(request).await.of(|answer| match answer {
            Answer::Shared(measured) => Some(measured),
            _ => None,
        });
        for measured in answers.answered.into_iter().flat_map(|(_, all)| all) {
            if let Some(item) = items.iter_mut().find(|item| item.filter == measured.filter) {
                *item = measured;
            }
        }
        answers.unreachable
    }

    /// Measures the shared subscriptions among `filters` that this node coordinates.
    pub(super) async fn own_shared(&self, filters: &[String]) -> Vec<SharedSubscription> {
        let env = &self.0.core.env;
        let count_until = env.now() + COUNT_TIME;
        let mut inputs = CountInputs::new(&self.0.sessions);
        let mut measured = Vec::new();
        let measuring = async {
            for filter in filters {
                measured.extend(self.measure_group(filter, &mut inputs, count_until).await);
            }
        };
        let _ = env.timeout(MEASURE_WAIT, Box::pin(measuring)).await;
        measured
    }

    async fn measure_group(
        &self,
        filter: &str,
        inputs: &mut CountInputs,
        count_until: Duration,
    ) -> Option<SharedSubscription> {
        let core = &self.0.core;
        let sampler = &self.0.share_lag;
        let name = filter.strip_prefix(PREFIX)?;
        let position = sampler.coordinator.position(name)?;
        let reader = UnfinishedReader::new(&self.0.sessions, name, &position);

        let mut bytes_left = COUNT_BYTES_MAX;
        let mut lost = 0;
        let mut lag_time = LagTime::ZERO;
        let mut waiting = MessageCount {
            messages: 0,
            complete: true,
        };
        for progress in reader.partitions() {
            let Some(range) = reader.range(&progress, inputs).await else {
                waiting.complete = false;
                lag_time.complete = false;
                continue;
            };
            lost += reader.lost(&progress, inputs).await;

            if core.env.now() >= count_until {
                bytes_left = 0;
            }
            let found = reader.read(&progress, range, bytes_left).await;
            bytes_left = bytes_left.saturating_sub(found.bytes_read);
            waiting.messages += found.messages;
            waiting.complete &= found.rest.is_empty();
            lag_time = lag_time.longest(found.lag_time(&core.env.timeline()));
        }

        // A deletion shortens the lag time too, although the group has not caught up.
        let baseline = if lost > 0 {
            None
        } else {
            sampler.baseline(name)
        };
        Some(SharedSubscription {
            filter: filter.to_owned(),
            node: Some(core.node_id().0),
            online_members: Some(position.online),
            offline_members: Some(sampler.coordinator.offline_members(name)),
            waiting,
            lost,
            lag_time: lag_time.with_trend(baseline),
        })
    }
}
