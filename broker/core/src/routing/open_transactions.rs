//! Lists the open transactions of a partition, whichever node leads the partition.

use bytes::Bytes;
use mainstem_log::{OpenAtEnd, Partition};
use mainstem_metadata::FeatureLevel;
use mainstem_peers::Service;
use mainstem_record::{Offset, ProducerId};

use super::{
    CALL_TIMEOUT, Leader, Reader,
    read_wire::ReadRequest,
    wire::{VERSION, open},
};
use crate::codec::Writer;

pub(super) fn encode(found: &OpenAtEnd) -> Bytes {
    let mut writer = Writer::new(VERSION);
    writer.offset(found.end);
    writer.varint(found.transactions.len() as u64);
    for (producer, first) in &found.transactions {
        writer.i64(producer.0).offset(*first);
    }
    writer.finish()
}

fn decode(body: &[u8]) -> Option<OpenAtEnd> {
    let mut reader = open(body)?;
    Some(OpenAtEnd {
        end: reader.offset()?,
        transactions: reader.list(|r| Some((ProducerId(r.i64()?), r.offset()?)))?,
    })
}

impl Reader {
    /// Returns [`Partition::open_transactions`] of the local replica if that replica has committed
    /// up to `at_least`, and otherwise asks the leader. Returns `None` if the leader does not
    /// answer, and below feature level 3.
    pub async fn open_transactions(&self, at_least: Offset) -> Option<OpenAtEnd> {
        if self.routing.node.image().feature_level < FeatureLevel::V3 {
            return None;
        }
        let here = self.local().map(Partition::open_transactions);
        if here.as_ref().is_some_and(|here| here.end >= at_least) {
            return here;
        }
        let Leader::At(leader) = self.routing.leader(self.id) else {
            return None;
        };
        let question = ReadRequest::OpenTransactions(self.id).encode();
        let peers = self.routing.access()?.peers();
        let call = peers.call_when_free(leader, Service::FETCH, question, CALL_TIMEOUT);
        decode(&call.await.ok()?)
    }
}
