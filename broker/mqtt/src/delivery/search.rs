//! Reads the identities of QoS 2 records from the log, so that a resent publish is not stored
//! again.

use std::ops::ControlFlow;

use mainstem_broker_mqtt_base::scan::inspect;
use mainstem_log::{Chunk, Qos2Id};
use mainstem_record::{Offset, PartitionId};

use super::{Deliverer, Reading};
use crate::limits::{CATCH_UP_READ_BYTES, SEARCH_PAUSE, SEARCH_WAIT};

impl Deliverer {
    /// Reads once at `from`, which must be below the leader's high watermark. Returns the QoS 2
    /// identities found and the offset after the read, or `None` if the log cannot be read now.
    pub(crate) async fn read_qos2(
        &self,
        id: PartitionId,
        from: Offset,
    ) -> Option<(Vec<Qos2Id>, Offset)> {
        let env = &self.core.env;
        let deadline = env.now() + SEARCH_WAIT;
        loop {
            tokio::task::yield_now().await;
            match self.read_log(id, from, CATCH_UP_READ_BYTES).await {
                Reading::Chunk(chunk) if chunk.next > from => {
                    return Some((self.identities(id, &chunk, from), chunk.next));
                }
                Reading::Gap(next, _) if next > from => return Some((Vec::new(), next)),
                _ if env.now() >= deadline => return None,
                // This node may not have heard of the record yet.
                _ => {}
            }
            env.sleep(SEARCH_PAUSE).await;
        }
    }

    fn identities(&self, id: PartitionId, chunk: &Chunk, from: Offset) -> Vec<Qos2Id> {
        let image = self.core.image();
        let mut found = Vec::new();
        let Some(how) = self.scan_in(&image, id) else {
            return found;
        };
        inspect(&how, chunk, from, &mut String::new(), |scanned| {
            found.extend(scanned.view.qos2());
            ControlFlow::Continue(())
        });
        found
    }
}
