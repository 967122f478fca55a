//! The Kafka clients of an overload.

use std::time::Duration;

use super::ledger::{Ledger, RETRY, Source, Tally};
use crate::kafka::{Gone, Kafka, NONE, Producer, batch, is_retriable, records_of};

/// The batches that a producer has in flight.
const WINDOW: u16 = 5;

/// An idempotent producer with one message in each batch.
struct Feed<'a> {
    ledger: &'a Ledger,
    source: Source,
    producer: Option<Producer>,
    acknowledged: u16,
}

/// Produces the messages of `source`.
pub(super) fn produce(ledger: &Ledger, source: Source) -> impl Future<Output = ()> {
    ledger.expect(&source.name, source.count);
    let mut feed = Feed {
        ledger,
        source,
        producer: None,
        acknowledged: 0,
    };
    async move {
        ledger.load_begins().await;
        while feed.connect().await.is_err() {
            ledger.env().sleep(RETRY).await;
        }
    }
}

/// Reads a topic from its start, with a pause after each fetch, until the future is dropped.
pub(super) async fn consume(ledger: &Ledger, topic: &str, mut tally: Tally, pause: Duration) {
    ledger.load_begins().await;
    let mut next = 0;
    let mut connect = async || -> Result<(), Gone> {
        let mut kafka = Kafka::leading(&ledger.door, topic, &[]).await?;
        loop {
            let (records, _) = kafka.fetch(topic, next).await?.map_err(retry)?;
            for (offset, value) in records_of(records) {
                if offset >= next {
                    tally.note(ledger, &value);
                    next = offset + 1;
                }
            }
            ledger.env().sleep(pause).await;
        }
    };
    while connect().await.is_err() {
        ledger.env().sleep(RETRY).await;
    }
}

fn retry(error: i16) -> Gone {
    assert!(is_retriable(error), "error {error}");
    Gone
}

// === impl Feed ===

impl Feed<'_> {
    async fn connect(&mut self) -> Result<(), Gone> {
        let Source { topic, count, .. } = self.source;
        let mut kafka = Kafka::leading(&self.ledger.door, topic, &[]).await?;
        let producer = match self.producer {
            Some(producer) => producer,
            None => kafka.init_producer().await?.map_err(retry)?,
        };
        self.producer = Some(producer);
        let mut sent = self.acknowledged;
        while self.acknowledged < count {
            while sent < count.min(self.acknowledged + WINDOW) {
                let values = [self.source.payload(sent + 1)];
                let sequence = Some((producer, i32::from(sent)));
                let bytes = batch(&values, sequence, self.ledger.env().wall_ms());
                kafka.send_batch(topic, -1, bytes).await?;
                sent += 1;
            }
            let (error, _) = kafka.produced().await?;
            if error != NONE {
                return Err(retry(error));
            }
            self.acknowledged += 1;
            self.ledger.finish_one(&self.source.name);
        }
        Ok(())
    }
}
