//! Allows only one read per node at a time to inspect payloads, which bounds the threads and memory
//! that searches use.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::probe::Probe;

/// Lets only one of the admin API's reads of records at a time decode or search payloads. Waiting
/// reads are served in order.
pub(crate) struct InspectionGate {
    work: Arc<Semaphore>,
    /// The semaphore that searches and summaries of records acquire before `work`, so that a plain
    /// listing waits behind at most one search.
    searches: Arc<Semaphore>,
    /// The semaphore for single messages, so that a command never waits behind a search.
    messages: Arc<Semaphore>,
}

/// The permission to inspect payloads, released on drop.
pub(super) struct InspectionPermit {
    _work: Option<OwnedSemaphorePermit>,
    _search: Option<OwnedSemaphorePermit>,
}

async fn enter(queue: &Arc<Semaphore>, is_needed: bool) -> Option<OwnedSemaphorePermit> {
    if is_needed {
        queue.clone().acquire_owned().await.ok()
    } else {
        None
    }
}

impl Default for InspectionGate {
    fn default() -> Self {
        Self {
            work: Arc::new(Semaphore::new(1)),
            searches: Arc::new(Semaphore::new(1)),
            messages: Arc::new(Semaphore::new(1)),
        }
    }
}

impl InspectionGate {
    /// Waits for the node's permit to decode or encode a single MQTT message.
    pub(super) async fn take_for_message(&self) -> Option<OwnedSemaphorePermit> {
        enter(&self.messages, true).await
    }

    /// Waits for the node's permit to inspect record payloads. A read that inspects no payload does
    /// not wait.
    pub(super) async fn take(&self, probe: &Probe) -> InspectionPermit {
        let search = enter(&self.searches, probe.is_costly()).await;
        let work = enter(&self.work, probe.is_costly() || probe.shows_contents()).await;
        InspectionPermit {
            _work: work,
            _search: search,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use mainstem_admin_types::operator::{Encoding, Search};

    use super::*;

    fn probe(text: Option<&str>, decode: Option<Encoding>) -> Probe {
        let search = Search {
            text: text.map(str::to_owned),
            decode,
            ..Search::default()
        };
        Probe::new(&search, None).expect("a valid search")
    }

    #[test]
    fn a_list_that_decodes_waits_for_one_turn_of_a_search() {
        let (search, plain) = (probe(Some("a"), None), probe(None, None));
        let (list, turns) = (probe(None, Some(Encoding::Auto)), InspectionGate::default());
        let running = turns.take(&search).now_or_never().expect("a free turn");
        let mut searching = Box::pin(turns.take(&search));
        let mut listing = Box::pin(turns.take(&list));
        assert!(searching.as_mut().now_or_never().is_none());
        assert!(listing.as_mut().now_or_never().is_none());
        assert!(turns.take(&plain).now_or_never().is_some());

        drop(running);
        assert!(searching.as_mut().now_or_never().is_none());
        assert!(listing.now_or_never().is_some());
        assert!(searching.now_or_never().is_some());
    }
}
