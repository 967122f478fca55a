//! Counts the troubled devices of the cluster, and finds the waves among the recent events.

use mainstem_admin_types::{
    common::Error,
    mqtt::{DeviceState, TroubleCount, TroubleSelection, TroubleSummary, Wave, WaveKind},
};
use mainstem_broker_core::{Caller, query::page::Paging};
use mainstem_env::BoxFuture;

use super::{SUSPECTS_PER_PAGE, inquiry::Inquiry, verdict::span};
use crate::{MqttAdmin, incidents::RECENT_MS};

/// The number of pages after which the count of one state stops, and is only a lower bound.
const COUNTED_PAGES_MAX: usize = 10;
/// The time for which a loss counts toward a wave, unless the device comes back.
const LOSS_WAVE_MS: i64 = 3_600_000;
/// A wave has one event for every so many devices, within the two following bounds.
const DEVICES_PER_WAVE_EVENT: usize = 10;
const WAVE_EVENTS_MIN: usize = 5;
const WAVE_EVENTS_MAX: usize = 5_000;

/// The result of counting the devices in one state.
pub(super) struct CountedState {
    pub(super) count: TroubleCount,
    /// The number of devices that have entered the state within [`LOSS_WAVE_MS`].
    recent: usize,
}

/// Returns the wave that `count` events are in a fleet of `devices`, if the events are that many.
fn wave(kind: WaveKind, count: usize, devices: usize, is_complete: bool) -> Option<Wave> {
    if count < (devices / DEVICES_PER_WAVE_EVENT).clamp(WAVE_EVENTS_MIN, WAVE_EVENTS_MAX) {
        return None;
    }
    let (events, window_ms) = match kind {
        WaveKind::Losses => ("devices were lost", LOSS_WAVE_MS),
        WaveKind::FailedLogins => ("MQTT logins failed", RECENT_MS),
        WaveKind::Takeovers => (
            "connections took over a client id that was in use",
            RECENT_MS,
        ),
    };
    let bound = if is_complete { "" } else { "At least " };
    let text = format!("{bound}{count} {events} in the last {}", span(window_ms));
    Some(Wave { kind, count, text })
}

impl MqttAdmin {
    /// Counts the troubled devices, and reports waves of losses, failed logins and takeovers. The
    /// cost does not depend on the number of sessions.
    ///
    /// # Errors
    /// Those of [`MqttAdmin::troubled`], whose pages the count may read.
    pub fn trouble_summary<'a>(
        &'a self,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Result<TroubleSummary, Error>> {
        Box::pin(async move {
            let mut inquiry = Inquiry::new(self);
            let totals = inquiry.totals().await;

            let mut counts = Vec::new();
            let mut waves = Vec::new();
            for state in DeviceState::TROUBLES {
                let CountedState { mut count, recent } =
                    self.count_state(&mut inquiry, caller, state).await?;
                count.complete &=
                    inquiry.unreachable.is_empty() && !totals.incomplete.contains(&state);

                if state == DeviceState::Lost {
                    waves.extend(wave(
                        WaveKind::Losses,
                        recent,
                        totals.online + recent,
                        count.complete,
                    ));
                }
                counts.push(count);
            }

            let unreachable = inquiry.unreachable;
            for (kind, count) in [
                (WaveKind::FailedLogins, totals.failed_logins),
                (WaveKind::Takeovers, totals.takeovers),
            ] {
                waves.extend(wave(kind, count, totals.online, unreachable.is_empty()));
            }

            Ok(TroubleSummary {
                counts,
                waves,
                covered_seconds: totals.covered_seconds(),
                unreachable,
            })
        })
    }

    pub(super) async fn count_state(
        &self,
        inquiry: &mut Inquiry<'_>,
        caller: &Caller,
        state: DeviceState,
    ) -> Result<CountedState, Error> {
        let selection = TroubleSelection {
            state: Some(state),
            ..TroubleSelection::default()
        };
        let mut paging = Paging {
            cursor: None,
            limit: SUSPECTS_PER_PAGE,
        };
        let recent_ms = Some(self.0.core.env.wall_ms() - LOSS_WAVE_MS);

        let mut devices = 0;
        let mut recent = 0;
        for _ in 0..COUNTED_PAGES_MAX {
            let page = self
                .troubled_page(inquiry, caller, &selection, &paging)
                .await?;
            devices += page.items.len();
            recent += page
                .items
                .iter()
                .filter(|device| device.verdict.at_ms >= recent_ms)
                .count();
            paging.cursor = page.next;
            if paging.cursor.is_none() {
                break;
            }
        }

        let complete = paging.cursor.is_none();
        let count = TroubleCount {
            state,
            devices,
            complete,
        };
        Ok(CountedState { count, recent })
    }
}
