//! Lists the connected devices that have not published for a while.
//!
//! Silence is no incident, and only the operator knows how often a device should publish. So each
//! node scans its connections for suspects. The evidence of all nodes then clears a device that
//! has published at another node since.

use std::ops::Bound;

use mainstem_admin_types::{
    common::{Error, Page},
    mqtt::{DeviceState, DeviceVerdict, TroubleSelection, TroubledDevice},
};
use mainstem_broker_core::query::page::{Collector, Paging, Range, Scan};

use super::{
    SUSPECTS_PER_PAGE, cut_to_limit,
    evidence::Evidence,
    inquiry::Inquiry,
    node::{Suspect, TroubleRequest},
    verdict::span,
};
use crate::{
    MqttAdmin,
    operator::{
        list::ClientIds,
        sessions::{Scope, SessionAdmin},
    },
};

/// Returns this node's part of a page of the connected clients that have not published here after
/// `since_ms`.
pub(super) async fn suspects(
    admin: &SessionAdmin,
    since_ms: i64,
    prefix: &str,
    range: &Range,
) -> Scan<Suspect> {
    let after = range.after.as_deref().filter(|after| *after >= prefix);
    let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
    let mut ids = ClientIds::new(admin, from, Scope::Unparked);

    let mut collector = Collector::new(range.limit);
    while let Some(id) = ids.next().await {
        let select = || {
            // An earlier connection, at any node, may show that a new one continues a silence.
            let activity = admin.connection_activity(&id)?;
            (activity.last_published_ms <= Some(since_ms)).then(|| Suspect(id.to_string()))
        };
        if !id.starts_with(prefix) || !collector.examine(&id, select) {
            break;
        }
    }
    collector.finish()
}

/// Returns the verdict on a device, if the device is connected and has been silent since `since_ms`.
fn verdict(evidence: &Evidence, since_ms: i64, now_ms: i64) -> Option<DeviceVerdict> {
    let online = span(now_ms - evidence.connected_at_ms?);
    let activity = evidence.activity?;
    let at_ms = activity.last_published_ms.unwrap_or(activity.first_seen_ms);
    if at_ms > since_ms {
        return None;
    }

    let silence = span(now_ms - at_ms);
    let text = if activity.last_published_ms.is_some() {
        format!("Online for {online}, but it last published {silence} ago.")
    } else {
        format!("Online for {online}, but it has not published for at least {silence}.")
    };
    Some(DeviceVerdict {
        state: DeviceState::Silent,
        at_ms: Some(at_ms),
        text,
    })
}

impl MqttAdmin {
    pub(super) async fn silent_page(
        &self,
        inquiry: &mut Inquiry<'_>,
        of: &TroubleSelection,
        seconds: u32,
        paging: &Paging,
    ) -> Result<Page<TroubledDevice>, Error> {
        let core = &self.0.core;
        let since_ms = core.env.wall_ms() - i64::from(seconds) * 1000;
        let mut range = paging.range()?;
        range.limit = SUSPECTS_PER_PAGE;
        let request = TroubleRequest::SilentSuspects {
            since_ms,
            prefix: of.prefix.clone(),
            range,
        };
        let suspects = inquiry.suspects(request, of).await;
        let found = inquiry.evidence(suspects.items.clone(), false).await;

        let now_ms = core.env.wall_ms();
        let mut page = Page::of(Vec::new(), suspects.next);
        for (client_id, evidence) in suspects.items.into_iter().zip(found) {
            if let Some(verdict) = verdict(&evidence, since_ms, now_ms) {
                page.items.push(TroubledDevice {
                    client_id,
                    has_session: true,
                    verdict,
                });
            }
        }

        cut_to_limit(&mut page, paging.limit);
        Ok(page)
    }
}
