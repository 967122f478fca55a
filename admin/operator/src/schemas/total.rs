//! Limits the memory of all topics' compiled schemas, each of which any node may have to compile.
//!
//! A node that does not compile a schema finds every payload invalid. So the limit never stops a
//! compilation, and only rejects a change that raises the total. The node that gets the change counts
//! the stored schemas and its own changes in flight, but not those in flight at other nodes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use mainstem_admin_types::common::Error;
use mainstem_broker_mqtt::schemas::source_of;
use mainstem_metadata::schemas::TopicSchema;
use mainstem_payload::Schema;
use mainstem_record::TopicId;
use tokio::sync::Mutex;

use crate::Operator;

/// The most memory for the compiled versions of all topics' schemas.
const TOTAL_BYTES_MAX: usize = 64 << 20;

/// The sizes that this node has measured. The lock admits one change at a time.
#[derive(Default)]
pub(crate) struct SchemaTotal(Mutex<Sizes>);

#[derive(Default)]
struct Sizes {
    /// The compiled size of each stored schema, by its topic and its revision.
    stored: BTreeMap<(TopicId, u64), usize>,
    /// The growth in bytes of each admitted change, for as long as its [`Reservation`] lives.
    in_flight: Vec<Weak<usize>>,
}

/// Counts a change towards the total until the change is stored or has failed.
pub(super) type Reservation = Arc<usize>;

impl Operator {
    /// Reserves the memory by which `new` exceeds the topic's present schema.
    pub(super) async fn reserve_schema_memory(
        &self,
        topic: TopicId,
        new: &TopicSchema,
    ) -> Result<Reservation, Error> {
        let new_bytes = self.measure_schema(Arc::new(new.clone())).await?;
        let mut sizes = self.0.schema_total.0.lock().await;

        // The image is read afterwards, so that it has each change that is no longer in flight.
        sizes.in_flight.retain(|growth| growth.strong_count() > 0);
        let in_flight = sizes.in_flight.iter().filter_map(Weak::upgrade);
        let mut total_bytes = new_bytes + in_flight.map(|growth| *growth).sum::<usize>();
        let image = self.core().cluster_admin.newest_image().await?;
        sizes.stored.retain(|(id, revision), _| {
            image
                .schemas
                .get(id)
                .is_some_and(|schema| schema.revision == *revision)
        });

        let mut growth = new_bytes;
        if let Some(present) = image.schemas.get(&topic) {
            growth = growth.saturating_sub(self.stored_bytes(&mut sizes, topic, present).await?);
        }
        if growth == 0 {
            return Ok(Reservation::default());
        }

        for (id, other) in &image.schemas {
            if *id != topic && total_bytes <= TOTAL_BYTES_MAX {
                total_bytes += self.stored_bytes(&mut sizes, *id, other).await?;
            }
        }
        if total_bytes > TOTAL_BYTES_MAX {
            return Err(Error::Conflict(format!(
                "the compiled schemas of all topics would exceed {} MiB, of which this topic's \
                 would take {} KiB: remove schemas or old versions, or use smaller patterns",
                TOTAL_BYTES_MAX >> 20,
                new_bytes.div_ceil(1 << 10),
            )));
        }

        let reservation = Arc::new(growth);
        sizes.in_flight.push(Arc::downgrade(&reservation));
        Ok(reservation)
    }

    async fn stored_bytes(
        &self,
        sizes: &mut Sizes,
        topic: TopicId,
        schema: &Arc<TopicSchema>,
    ) -> Result<usize, Error> {
        let key = (topic, schema.revision);
        if let Some(bytes) = sizes.stored.get(&key) {
            return Ok(*bytes);
        }
        let bytes = self.measure_schema(schema.clone()).await?;
        sizes.stored.insert(key, bytes);
        Ok(bytes)
    }

    /// Compiles one version at a time, and keeps none.
    async fn measure_schema(&self, schema: Arc<TopicSchema>) -> Result<usize, Error> {
        self.off_workers(move || {
            schema
                .versions
                .iter()
                .filter_map(|version| Schema::compile(&source_of(schema.format, version)).ok())
                .map(|compiled| compiled.memory_bytes())
                .sum()
        })
        .await
    }
}
