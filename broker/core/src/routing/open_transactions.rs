//! Lists the open transactions of a partition, whichever node leads the partition.

use bytes::Bytes;
use mainstem_log::{OpenAtEnd, Partition};
use mainstem_peers::Service;
use mainstem_record::Offset;

use super::{CALL_TIMEOUT, Leader, Reader, read_wire::ReadRequest, wire::VERSION};
use crate::codec;

pub(super) fn encode(found: &OpenAtEnd) -> Bytes {
    codec::encode(VERSION, &(found.end, &found.transactions))
}

fn decode(body: &[u8]) -> Option<OpenAtEnd> {
    let (end, transactions) = codec::decode(VERSION, body)?;
    Some(OpenAtEnd { end, transactions })
}

impl Reader {
    /// Returns [`Partition::open_transactions`] of the local replica if that replica has committed
    /// up to `at_least`, and otherwise asks the leader. Returns `None` if the leader does not
    /// answer.
    pub async fn open_transactions(&self, at_least: Offset) -> Option<OpenAtEnd> {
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

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::Golden;
    use mainstem_record::ProducerId;

    use super::*;

    #[test]
    fn golden_open_transactions() {
        let mut golden = Golden::default();
        let found = OpenAtEnd {
            end: Offset(300),
            transactions: vec![(ProducerId(2), Offset(3))],
        };
        golden.pin("answer", &found, encode, |body| decode(body));
        golden.check(env!("CARGO_MANIFEST_DIR"), "open_transactions");
    }
}
