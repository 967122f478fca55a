//! Dumps the producers and the transactions in an index file.

use std::io;

use super::{Dumper, Item};
use crate::segment::index_file::Contents;

impl Dumper<'_> {
    pub(super) fn producers(&mut self, contents: &Contents) -> io::Result<()> {
        let state = &contents.dedupe;
        let mut producers: Vec<_> = state.producers.iter().collect();
        producers.sort_unstable_by_key(|(id, _)| **id);
        for (id, producer) in producers {
            let last = producer.marks().last();
            let mut item = Item::new("producer")
                .number("id", id.0)
                .number("epoch", i64::from(producer.epoch.0))
                .maybe("last_sequence", last.map(|mark| i64::from(mark.last.0)))
                .maybe("last_offset", last.map(|mark| mark.last_offset.0))
                .number("last_seen", producer.last_seen_ms);
            if producer.is_transactional() {
                let first = state.transactions.first_offset(*id);
                let epoch = producer.last_marker.map(|marker| marker.coordinator_epoch);
                item = item
                    .maybe("transaction_start", first.map(|offset| offset.0))
                    .maybe("coordinator_epoch", epoch.map(i64::from));
            }
            self.show(&item)?;
        }

        let lists = [
            (&state.transactions.spanning, true),
            (&contents.index.aborted, false),
        ];
        for (list, spans_segments) in lists {
            for aborted in list.as_slice() {
                let item = Item::new("aborted")
                    .number("producer", aborted.producer_id.0)
                    .number("first_offset", aborted.first_offset.0)
                    .number("last_offset", aborted.last_offset.0)
                    .flag("spans_segments", spans_segments);
                self.show(&item)?;
            }
        }

        Ok(())
    }
}
