//! A gateway splits a relayed request by broker and merges the responses. This module defines both
//! steps for each relayed API.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::{
    messages as m, messages::write_txn_markers_request::WritableTxnMarkerTopic, protocol::Request,
};
use mainstem_broker_kafka::{ErrorCode, TopicRef};
use mainstem_record::{BrokerId, PartitionIndex};

use super::ranks::{Name, Ranks};
use crate::context::Call;

/// The first version of OffsetFetch that names several groups (KIP-709).
const FETCH_GROUPS_FROM: i16 = 8;
/// The first version of AddPartitionsToTxn that names several transactions (KIP-890).
const ADD_BATCHES_FROM: i16 = 4;

/// The parts of a request, ordered by broker. The part for `None` has no leader or coordinator.
pub(super) type Parts<T> = Vec<(Option<BrokerId>, T)>;

/// A request that a gateway relays.
pub(crate) trait Relayed: Request<Response: Default + Send> + Send + Sync + 'static {
    /// Splits the request into at least one part.
    fn split(self, call: &Call<'_>) -> Parts<Self>;

    /// Adds the response to a further part. A request with one part needs none.
    fn merge(_merged: &mut Self::Response, _part: Self::Response) {}

    /// Returns the order of the request's items.
    fn ranks(&self) -> Ranks {
        Ranks::default()
    }

    /// Sorts the merged results into the order of `ranks`.
    fn sort(_merged: &mut Self::Response, _ranks: &Ranks) {}

    /// The response to a part that no broker has responded to, unless the gateway's own handler
    /// gives the right one.
    fn incomplete(_call: &Call<'_>) -> Option<Self::Response> {
        None
    }

    /// Completes the merged response.
    fn finish(_call: &Call<'_>, _response: &mut Self::Response) {}

    /// Sets `throttle_time_ms`.
    fn set_throttle(response: &mut Self::Response, ms: i32);
}

macro_rules! set_throttle {
    () => {
        fn set_throttle(response: &mut Self::Response, ms: i32) {
            response.throttle_time_ms = ms;
        }
    };
}

fn group(call: &Call<'_>, id: &str) -> Option<BrokerId> {
    call.broker().groups().coordinator_of(id).ok()
}

fn transaction(call: &Call<'_>, id: &str) -> Option<BrokerId> {
    call.broker().transactions().known_coordinator(id)
}

fn leader(call: &Call<'_>, topic: &str, index: i32) -> Option<BrokerId> {
    let topic = TopicRef::Name(topic);
    let index = PartitionIndex(index);
    call.broker().placement(&topic, index)?.leader
}

/// Distributes the list `items` of `whole` over copies of `whole`, one for each broker. `place`
/// turns an item into one or more items, each with a broker. An empty list gives one part without a
/// broker.
fn deal<W: Clone, T, P: IntoIterator<Item = (Option<BrokerId>, T)>>(
    mut whole: W,
    items: fn(&mut W) -> &mut Vec<T>,
    place: impl FnMut(T) -> P,
) -> Parts<W> {
    let all = std::mem::take(items(&mut whole));
    let mut parts = Parts::new();
    for (broker, item) in all.into_iter().flat_map(place) {
        let index = parts.partition_point(|(known, _)| *known < broker);
        if parts.get(index).is_none_or(|(known, _)| *known != broker) {
            parts.insert(index, (broker, whole.clone()));
        }
        items(&mut parts[index].1).push(item);
    }
    if parts.is_empty() {
        parts.push((None, whole));
    }
    parts
}

/// Adds the items of `part` to `merged`. An item whose key is already in `merged` is joined with
/// the existing item.
fn join<T, K: Ord>(merged: &mut Vec<T>, part: Vec<T>, key: fn(&T) -> K, join: fn(&mut T, T)) {
    let places: BTreeMap<K, usize> = merged.iter().map(key).zip(0..).collect();
    for item in part {
        match places.get(&key(&item)).and_then(|at| merged.get_mut(*at)) {
            Some(known) => join(known, item),
            None => merged.push(item),
        }
    }
}

/// Implements [`Relayed`] for requests to one coordinator. A row gives the kind of coordinator, and
/// the field with the key.
macro_rules! to_coordinator {
    ($($request:ident: $coordinator:ident($key:ident);)*) => {$(
        impl Relayed for m::$request {
            fn split(self, call: &Call<'_>) -> Parts<Self> {
                vec![($coordinator(call, &self.$key), self)]
            }
            set_throttle!();
        }
    )*};
}

to_coordinator! {
    JoinGroupRequest: group(group_id);
    SyncGroupRequest: group(group_id);
    HeartbeatRequest: group(group_id);
    LeaveGroupRequest: group(group_id);
    ConsumerGroupHeartbeatRequest: group(group_id);
    ShareGroupHeartbeatRequest: group(group_id);
    AlterShareGroupOffsetsRequest: group(group_id);
    DeleteShareGroupOffsetsRequest: group(group_id);
    OffsetCommitRequest: group(group_id);
    OffsetDeleteRequest: group(group_id);
    TxnOffsetCommitRequest: group(group_id);
    AddOffsetsToTxnRequest: transaction(transactional_id);
    EndTxnRequest: transaction(transactional_id);
}

/// Implements [`Relayed`] for requests with a list of keys. A row gives the kind of coordinator,
/// the list of keys, the list of results, and a result's key.
macro_rules! to_coordinators {
    ($($request:ident: $coordinator:ident($keys:ident) -> $results:ident . $key:ident;)*) => {$(
        impl Relayed for m::$request {
            fn split(self, call: &Call<'_>) -> Parts<Self> {
                deal(self, |request| &mut request.$keys, |key| [($coordinator(call, &key), key)])
            }
            fn merge(merged: &mut Self::Response, part: Self::Response) {
                merged.$results.extend(part.$results);
            }
            fn ranks(&self) -> Ranks {
                Ranks::of(self.$keys.iter().map(|key| &key.0))
            }
            fn sort(merged: &mut Self::Response, ranks: &Ranks) {
                ranks.sort(&mut merged.$results, |result| Name::from(&result.$key.0));
            }
            set_throttle!();
        }
    )*};
}

to_coordinators! {
    DescribeGroupsRequest: group(groups) -> groups.group_id;
    ConsumerGroupDescribeRequest: group(group_ids) -> groups.group_id;
    ShareGroupDescribeRequest: group(group_ids) -> groups.group_id;
    DeleteGroupsRequest: group(groups_names) -> results.group_id;
    DescribeTransactionsRequest: transaction(transactional_ids) -> transaction_states.transactional_id;
}

/// Implements [`Relayed`] for requests with partitions by topic. A row gives a topic's name and
/// partitions, a partition's index, and the index in the result.
macro_rules! to_leaders {
    ($($request:ident: $name:ident, $partitions:ident $(. $index:ident)? -> $result:ident;)*) => {$(
        impl Relayed for m::$request {
            fn split(self, call: &Call<'_>) -> Parts<Self> {
                deal(self, |request| &mut request.topics, |topic| {
                    let name = topic.$name.clone();
                    deal(topic, |part| &mut part.$partitions, |partition| {
                        [(leader(call, &name, partition $(.$index)?), partition)]
                    })
                })
            }
            fn merge(merged: &mut Self::Response, part: Self::Response) {
                join(&mut merged.topics, part.topics, |row| row.$name.clone(), |known, topic| {
                    known.partitions.extend(topic.partitions);
                });
            }
            fn ranks(&self) -> Ranks {
                let mut ranks = Ranks::default();
                for topic in &self.topics {
                    let indexes = topic.$partitions.iter().cloned().map(|asked| asked $(.$index)?);
                    ranks.add(&Name::from(&topic.$name.0), indexes);
                }
                ranks
            }
            fn sort(merged: &mut Self::Response, ranks: &Ranks) {
                ranks.sort(&mut merged.topics, |result| Name::from(&result.$name.0));
                for topic in &mut merged.topics {
                    let name = Name::from(&topic.$name.0);
                    ranks.sort_partitions(&name, &mut topic.partitions, |answer| answer.$result);
                }
            }
            set_throttle!();
        }
    )*};
}

to_leaders! {
    ListOffsetsRequest: name, partitions.partition_index -> partition_index;
    OffsetForLeaderEpochRequest: topic, partitions.partition -> partition;
    DeleteRecordsRequest: name, partitions.partition_index -> partition_index;
    DescribeProducersRequest: name, partition_indexes -> partition_index;
}

/// Implements [`Relayed`] for listings, which clients request from every known node. A row gives
/// the list of results, and a result's key. A gateway asks all brokers, and reports the keys for
/// which that gateway is the advertised coordinator.
macro_rules! to_all_brokers {
    ($($request:ident: $results:ident . $key:ident;)*) => {$(
        impl Relayed for m::$request {
            fn split(self, call: &Call<'_>) -> Parts<Self> {
                let mut parts: Parts<Self> = call
                    .broker()
                    .unfenced_brokers()
                    .into_iter()
                    .map(|id| (Some(id), self.clone()))
                    .collect();
                if parts.is_empty() {
                    parts.push((None, self));
                }
                parts
            }
            fn merge(merged: &mut Self::Response, part: Self::Response) {
                match (merged.error_code, part.error_code) {
                    (0, 0) => merged.$results.extend(part.$results),
                    (0, _) => *merged = part,
                    _ => {}
                }
            }
            // This is the only code after which clients retry both listings.
            fn incomplete(call: &Call<'_>) -> Option<Self::Response> {
                let code = call.code(ErrorCode::CoordinatorLoadInProgress);
                Some(<Self::Response>::default().with_error_code(code))
            }
            fn finish(call: &Call<'_>, response: &mut Self::Response) {
                // Two brokers may report a key while the key's coordinator moves.
                let mut seen = BTreeSet::new();
                let results = &mut response.$results;
                results.retain(|item| is_own(call, &item.$key) && seen.insert(item.$key.clone()));
            }
            set_throttle!();
        }
    )*};
}

to_all_brokers! {
    ListGroupsRequest: groups.group_id;
    ListTransactionsRequest: transaction_states.transactional_id;
}

fn is_own(call: &Call<'_>, key: &str) -> bool {
    let gateway = call.view().and_then(|view| view.coordinator(key));
    gateway.is_some_and(|gateway| gateway.id.0 == call.context.config.node_id)
}

/// Without a transactional id, the gateway allocates the producer id itself.
impl Relayed for m::InitProducerIdRequest {
    fn split(self, call: &Call<'_>) -> Parts<Self> {
        let coordinator = self
            .transactional_id
            .as_ref()
            .and_then(|id| transaction(call, id));
        vec![(coordinator, self)]
    }

    set_throttle!();
}

impl Relayed for m::OffsetFetchRequest {
    fn split(self, call: &Call<'_>) -> Parts<Self> {
        if call.version < FETCH_GROUPS_FROM {
            return vec![(group(call, &self.group_id), self)];
        }
        deal(
            self,
            |request| &mut request.groups,
            |asked| [(group(call, &asked.group_id), asked)],
        )
    }

    fn merge(merged: &mut Self::Response, part: Self::Response) {
        merged.groups.extend(part.groups);
    }

    fn ranks(&self) -> Ranks {
        Ranks::of(self.groups.iter().map(|asked| &asked.group_id.0))
    }

    fn sort(merged: &mut Self::Response, ranks: &Ranks) {
        ranks.sort(&mut merged.groups, |result| Name::from(&result.group_id.0));
    }

    set_throttle!();
}

impl Relayed for m::AddPartitionsToTxnRequest {
    fn split(self, call: &Call<'_>) -> Parts<Self> {
        if call.version < ADD_BATCHES_FROM {
            let coordinator = transaction(call, &self.v3_and_below_transactional_id);
            return vec![(coordinator, self)];
        }
        deal(
            self,
            |request| &mut request.transactions,
            |asked| [(transaction(call, &asked.transactional_id), asked)],
        )
    }

    fn merge(merged: &mut Self::Response, part: Self::Response) {
        if merged.error_code == 0 {
            merged.error_code = part.error_code;
        }
        merged
            .results_by_transaction
            .extend(part.results_by_transaction);
    }

    set_throttle!();
}

impl Relayed for m::WriteTxnMarkersRequest {
    fn split(self, call: &Call<'_>) -> Parts<Self> {
        let by_leader = |topic: WritableTxnMarkerTopic| {
            let name = topic.name.clone();
            let place = |index| [(leader(call, &name, index), index)];
            deal(topic, |part| &mut part.partition_indexes, place)
        };
        deal(
            self,
            |request| &mut request.markers,
            |marker| deal(marker, |part| &mut part.topics, by_leader),
        )
    }

    fn merge(merged: &mut Self::Response, part: Self::Response) {
        join(
            &mut merged.markers,
            part.markers,
            |result| result.producer_id,
            |known, marker| {
                join(
                    &mut known.topics,
                    marker.topics,
                    |result| result.name.clone(),
                    |known, topic| {
                        known.partitions.extend(topic.partitions);
                    },
                );
            },
        );
    }

    /// The response of this API has no throttle time.
    fn set_throttle(_: &mut Self::Response, _: i32) {}
}
