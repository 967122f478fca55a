//! Gives the parts below delivery the reads of the log that they ask for by trait.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_base::{MqttRecord, RecordScanner, ScannedPartition};
use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, Qos2Id};
use mainstem_record::{Offset, PartitionId};

use crate::{
    delivery::{Deliverer, Scan, inspect},
    metrics::MqttMetrics,
    publish::Qos2Reader,
};

/// Decodes records as delivery does.
pub(crate) struct Scanner {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
}

impl RecordScanner for Scanner {
    fn scan(
        &self,
        partition: &ScannedPartition<'_>,
        chunk: &Chunk,
        from: Offset,
        visit: &mut dyn FnMut(&MqttRecord<'_>) -> ControlFlow<()>,
    ) -> u64 {
        let how = Scan {
            kafka_topic: partition.kafka_topic,
            partition: partition.id,
            image: partition.image,
            decompressed_bytes_max: self.core.config.storage.decompressed_batch_bytes_max,
            metrics: &self.metrics,
            core: &self.core,
        };
        inspect(&how, chunk, from, &mut String::new(), |scanned| {
            visit(&MqttRecord {
                topic: scanned.topic,
                offset: scanned.offset,
                timestamp: scanned.timestamp,
                view: &scanned.view,
                message: &|| scanned.message(""),
            })
        })
    }
}

impl Qos2Reader for Deliverer {
    fn read_qos2(
        &self,
        id: PartitionId,
        from: Offset,
    ) -> BoxFuture<'_, Option<(Vec<Qos2Id>, Offset)>> {
        Box::pin(Deliverer::read_qos2(self, id, from))
    }
}
