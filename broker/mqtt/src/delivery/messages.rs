//! Reads messages again by offset. This serves the messages that were in flight at a reconnect, and
//! evicted messages.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use mainstem_broker_mapping::Message;
use mainstem_broker_mqtt_base::{drops::Lost, scan::inspect};
use mainstem_record::{Offset, PartitionId};

use super::{Deliverer, Reading};

/// The longest time that a node may take to learn of a record that another node has delivered.
const KNOWN_AFTER: Duration = Duration::from_secs(3);
/// The pause between two checks whether this node has learned of a record that another node has
/// already delivered.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(25);

/// The result of reading an MQTT message again by offset: the message, or the reason why the log no
/// longer has the record.
pub(crate) type Reread = Result<Arc<Message>, Lost>;

impl Deliverer {
    /// Reads the messages at a non-empty prefix of `offsets`, which ascend and were chosen for a
    /// client by some node. A record that is gone never resolves to another record. Returns `None`
    /// if the log cannot be read now.
    pub(crate) async fn read_messages(
        &self,
        client_id: &str,
        id: PartitionId,
        offsets: &[Offset],
        bytes_max: usize,
    ) -> Option<Vec<Reread>> {
        let first = *offsets.first()?;
        let lost_below = |end: Offset, why| {
            let count = offsets.partition_point(|offset| *offset < end).max(1);
            vec![Err(why); count]
        };

        let reading = async {
            loop {
                let reading = match self.reader(id).await {
                    Ok(reader) => {
                        let found = reader.read_records(offsets, bytes_max);
                        Reading::of(found.await, first)
                    }
                    Err(reading) => reading,
                };

                match reading {
                    Reading::Chunk(chunk) if chunk.next > first => {
                        let mut found = lost_below(chunk.next, Lost::Retention);
                        self.decode(client_id, id, &chunk, offsets, &mut found);
                        return Some(found);
                    }
                    Reading::Gap(end, why) => return Some(lost_below(end, why)),
                    Reading::Retry => return None,
                    // This node may just not have learned of the record yet.
                    Reading::Chunk(_) | Reading::Gone if self.is_lost(id, first).await? => {
                        return Some(lost_below(Offset(i64::MAX), Lost::Retention));
                    }
                    Reading::Chunk(_) | Reading::Gone => {
                        self.core.env.sleep(LOOK_AGAIN_AFTER).await;
                    }
                }
            }
        };

        self.core.env.timeout(KNOWN_AFTER, reading).await.ok()?
    }

    /// Decodes the records of a log read that lie at `offsets` into MQTT messages, and stores each
    /// message in `found` at the index of its offset.
    fn decode(
        &self,
        client_id: &str,
        id: PartitionId,
        chunk: &mainstem_log::Chunk,
        offsets: &[Offset],
        found: &mut [Reread],
    ) {
        let image = self.core.image();
        let Some(scan) = self.scan_in(&image, id) else {
            return;
        };
        let offsets = &offsets[..found.len()];
        inspect(&scan, chunk, offsets[0], &mut String::new(), |scanned| {
            if let Ok(place) = offsets.binary_search(&scanned.offset) {
                found[place] = Ok(Arc::new(scanned.message(client_id)));
            }
            if offsets.last() > Some(&scanned.offset) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
    }

    /// Whether even the leader lacks a committed record, because the topic was deleted or a power
    /// cut has taken the record from all replicas. Returns `None` if that cannot be decided now.
    async fn is_lost(&self, partition: PartitionId, offset: Offset) -> Option<bool> {
        // A deposed leader would not know the record either, so refresh the metadata first.
        self.core.metadata.barrier().await.ok()?;
        if self.core.image().partition(partition).is_none() {
            return Some(true);
        }
        Some(self.core.routing.leader_end(partition).await.ok()? <= offset)
    }
}
