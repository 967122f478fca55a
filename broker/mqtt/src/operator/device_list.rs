//! Lists sessions together with their waiting messages, last disconnects and troubles. The messages
//! are counted for each request, so the list is current but a page is bounded in time.

use std::time::Duration;

use futures_util::future::join;
use mainstem_admin_types::{
    common::{Error, Page},
    mqtt::{ListedDevice, Selection},
    name_search::NameSearch,
};
use mainstem_broker_core::{
    Caller,
    query::page::{self, Collector, Paging, Range, Scan},
};
use mainstem_env::BoxFuture;
use serde::{Deserialize, Serialize};

use super::{
    MqttAdmin,
    address::{AddressPattern, FOUND_MAX},
    backlog::{BacklogCounter, Purpose},
    list::{ClientIds, is_selected},
    rpc::{Answer, Request},
    sessions::{Scope, SessionAdmin},
};

/// The time after which a node stops counting the waiting messages of further sessions, and ends
/// its part of a page of the device list.
const PAGE_TIME: Duration = Duration::from_secs(1);

/// A request for one page of the device list.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DeviceSearch {
    of: Selection,
    only_waiting: bool,
    range: Range,
}

/// Lists this node's MQTT sessions for one page of the device list, each with the count of waiting
/// messages. The last disconnects and the troubles are added later.
pub(super) async fn here(
    sessions: &SessionAdmin,
    search: DeviceSearch,
    address: Option<AddressPattern>,
) -> Scan<ListedDevice> {
    let DeviceSearch {
        of,
        only_waiting,
        range,
    } = search;
    let scope = Scope::of(&of);

    // A search by address keeps a bounded number of ids, so the page must end at the last one.
    let mut last = None;
    let mut ids = match address {
        Some(address) => {
            let found = address.find(&sessions.sessions, &of, &range).await;
            last = found.get(FOUND_MAX - 1).cloned();
            ClientIds::only(sessions, found)
        }
        None => ClientIds::of_page(sessions, &of, scope, &range),
    };

    let env = &sessions.core.env;
    let deadline = env.now() + PAGE_TIME;
    let mut counter = BacklogCounter::new(sessions, Purpose::Listing);
    let mut collector = Collector::new(range.limit);
    while let Some(id) = ids.next().await.filter(|id| id.starts_with(&of.prefix)) {
        let mut device = None;
        if of.search.finds(&id)
            && let Some(view) = sessions.view(&id, scope)
            && let session = view.session()
            && is_selected(&of, &session)
        {
            let waiting = counter.waiting(&view.entry).await;
            // A device whose count is incomplete may have messages, and must not be overlooked.
            let may_have_messages = waiting.messages > 0 || !waiting.complete;
            device = (may_have_messages || !only_waiting).then_some(ListedDevice {
                session,
                waiting: Some(waiting),
                last_disconnect: None,
                trouble: None,
            });
        }

        if !collector.examine(&id, || device) {
            break;
        }
        if env.now() >= deadline || last.as_deref() == Some(&*id) {
            collector.stop_at(&id);
            break;
        }
        tokio::task::consume_budget().await;
    }

    collector.finish()
}

impl MqttAdmin {
    /// Lists the sessions by client id. With `only_waiting`, omits the sessions for which certainly
    /// no message waits.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub fn devices<'a>(
        &'a self,
        caller: &'a Caller,
        of: Selection,
        only_waiting: bool,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<ListedDevice>, Error>> {
        Box::pin(async move {
            let range = paging.range()?;
            let limit = range.limit;
            let search = of.search.clone();
            let request = Request::Devices(DeviceSearch {
                of,
                only_waiting,
                range,
            });
            Ok(self.device_page(caller, request, &search, limit).await)
        })
    }

    /// Like [`MqttAdmin::devices`], for the sessions at an IP address, at an address and port, or at
    /// the IP addresses that start with `address`.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad address, limit or cursor.
    pub fn devices_at<'a>(
        &'a self,
        caller: &'a Caller,
        address: &'a str,
        of: Selection,
        only_waiting: bool,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<ListedDevice>, Error>> {
        Box::pin(async move {
            let search = of.search.clone();
            let wanted = DeviceSearch {
                of,
                only_waiting,
                range: paging.range()?,
            };
            let request = Request::DevicesAt(AddressPattern::parse(address)?, wanted);
            Ok(self
                .device_page(caller, request, &search, paging.limit)
                .await)
        })
    }

    async fn device_page(
        &self,
        caller: &Caller,
        request: Request,
        search: &NameSearch,
        limit: usize,
    ) -> Page<ListedDevice> {
        let scans = self.ask_all(request).await.of(|answer| match answer {
            Answer::Devices(scan) => Some(scan),
            _ => None,
        });
        let mut page = page::merge(scans, limit);
        page.items
            .retain(|device| search.finds(&device.session.client_id));

        // Both questions are asked at once, so that a silent node costs one timeout.
        let ids = page.items.iter().map(|one| one.session.client_id.clone());
        let judging = Box::pin(self.troubles_of(caller, ids.collect()));
        let (troubles, ()) = join(judging, self.add_last_disconnects(&mut page.items)).await;
        for (device, trouble) in page.items.iter_mut().zip(troubles) {
            device.trouble = trouble;
        }

        let sight = self.sight(caller);
        for device in &mut page.items {
            sight.hide_will(&mut device.session);
        }
        page
    }

    /// Fills in the last disconnect of each listed device. Every node is asked, because a client's
    /// last connection need not have been at the node that has the session now.
    async fn add_last_disconnects(&self, devices: &mut [ListedDevice]) {
        if devices.is_empty() {
            return;
        }
        let ids = devices.iter().map(|one| one.session.client_id.clone());
        let answers = self.ask_all(Request::LastDisconnects(ids.collect())).await;
        for (_, answer) in answers.answered {
            let Answer::LastDisconnects(disconnects) = answer else {
                continue;
            };
            for (device, disconnect) in devices.iter_mut().zip(disconnects) {
                let known = device.last_disconnect.take().into_iter().chain(disconnect);
                device.last_disconnect = known.max_by_key(|disconnect| disconnect.at_ms);
            }
        }
    }
}
