//! A valid request of each Kafka API, as a template from which every version is encoded.
//!
//! A template lists the fields in the order of Kafka's message definitions:
//!
//! ```text
//! 5  5i8  5i16  5i64    INT32, and the other integers    [ .. ]    an array of one struct
//! 'text  null           a string                         ( .. )    an array of one value
//! =text                 bytes                            []  none  an empty and a null array
//! $name                 see `Encoder::field`             v3+ v0-2  the versions of the next field
//! ```
//!
//! A `%` in a string stands for the version.

use std::{iter::Peekable, str::SplitWhitespace};

use kafka_protocol::messages::ApiKey;
use mainstem_record::{
    Attributes, BatchBuilder, BatchOptions, Codec, ProducerEpoch, ProducerId, Sequence, TimestampMs,
};

/// A consumer's subscription to the topic `t`, and its assignment of partition 0.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x01t\xff\xff\xff\xff";
const ASSIGNMENT: &[u8] = b"\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\0\xff\xff\xff\xff";

/// The names are those that [`super::kafka`] sets up: the topic `t`, the classic group `g`, the consumer
/// group `c` with its member `m`, and the transactional id `tx`.
#[rustfmt::skip]
const TEMPLATES: &[(ApiKey, &str)] = &[
    (ApiKey::Produce, "null -1i16 1000 [ v0-12 't v13+ $topic [ 0 $batch ] ]"),
    (ApiKey::Fetch, "v0-14 -1 10 1 65536 1i8 v7+ 0 v7+ 0 \
        [ v0-12 't v13+ $topic [ 0 v9+ -1 0i64 v12+ -1 v5+ -1i64 65536 ] ] v7+ [] v11+ 'rack"),
    (ApiKey::ListOffsets, "-1 v2+ 0i8 [ 't [ 0 v4+ -1 1i64 ] ] v10+ 1000"),
    (ApiKey::Metadata, "[ v10+ 0i64 v10+ 0i64 't ] v4+ 1i8 v8-10 1i8 v8+ 1i8"),
    (ApiKey::OffsetCommit, "'offsets -1 ' v7+ null v0-4 -1i64 [ 't [ 0 1i64 v6+ -1 'note ] ]"),
    (ApiKey::OffsetFetch, "v0-7 'offsets v0-7 [ 't ( 0 ) ] \
        v8+ [ 'offsets v9+ null v9+ -1 [ 't ( 0 ) ] ] v7+ 1i8"),
    (ApiKey::FindCoordinator, "v0-3 'g v1+ 0i8 v4+ ( 'g )"),
    (ApiKey::JoinGroup, "'g% 30000 v1+ 30000 ' v5+ 'instance 'consumer [ 'range $subscription ] \
        v8+ 'reason"),
    (ApiKey::Heartbeat, "'g 1 $member v3+ null"),
    (ApiKey::LeaveGroup, "'g v0-2 $member v3+ [ $member null v5+ 'reason ]"),
    (ApiKey::SyncGroup, "'g 1 $member v3+ null v5+ 'consumer v5+ 'range [ $member $assignment ]"),
    (ApiKey::DescribeGroups, "( 'g ) v3+ 1i8"),
    (ApiKey::ListGroups, "v4+ ( 'Stable ) v5+ ( 'classic )"),
    (ApiKey::SaslHandshake, "'PLAIN"),
    (ApiKey::ApiVersions, "v3+ 'fuzz v3+ '1.0"),
    (ApiKey::CreateTopics, "[ 'new% v0-4 2 v0-4 1i16 v0-4 [] v5+ -1 v5+ -1i16 v5+ [ 0 ( 1 ) ] \
        [ 'cleanup.policy 'compact ] ] 1000 0i8"),
    (ApiKey::DeleteTopics, "v6+ [ null $topic ] v0-5 ( 't ) 1000"),
    (ApiKey::DeleteRecords, "[ 't [ 0 1i64 ] ] 1000"),
    (ApiKey::InitProducerId, "'tx 60000 v3+ -1i64 v3+ -1i16"),
    (ApiKey::OffsetForLeaderEpoch, "v3+ -1 [ 't [ 0 -1 0 ] ]"),
    (ApiKey::AddPartitionsToTxn, "v4+ [ 'tx $producer 0i8 [ 't ( 0 ) ] ] \
        v0-3 'tx v0-3 $producer v0-3 [ 't ( 0 ) ]"),
    (ApiKey::AddOffsetsToTxn, "'tx $producer 'offsets"),
    (ApiKey::EndTxn, "'tx $producer 1i8"),
    (ApiKey::WriteTxnMarkers, "[ $producer 0i8 [ 't ( 0 ) ] 0 ]"),
    (ApiKey::TxnOffsetCommit, "'tx 'offsets $producer v3+ -1 v3+ ' v3+ null \
        [ 't [ 0 1i64 v2+ -1 'note ] ]"),
    (ApiKey::DescribeAcls, "2i8 't 2i8 null null 1i8 1i8"),
    (ApiKey::CreateAcls, "[ 2i8 't 3i8 'User:u% '* 3i8 3i8 ]"),
    (ApiKey::DeleteAcls, "[ 2i8 't 2i8 null null 1i8 1i8 ]"),
    (ApiKey::DescribeConfigs, "[ 2i8 't none ] 1i8 v3+ 1i8"),
    (ApiKey::AlterConfigs, "[ 2i8 't [ 'retention.ms '100000% ] ] 0i8"),
    (ApiKey::DescribeLogDirs, "[ 't ( 0 ) ]"),
    (ApiKey::SaslAuthenticate, "$login"),
    (ApiKey::CreatePartitions, "[ 't v0-0 2 v1-1 3 v2-2 4 v3+ 5 [ ( 1 ) ] ] 1000 0i8"),
    (ApiKey::DeleteGroups, "( 'offsets )"),
    (ApiKey::ElectLeaders, "v1+ 0i8 [ 't ( 0 ) ] 1000"),
    (ApiKey::IncrementalAlterConfigs, "[ 2i8 't [ 'cleanup.policy 2i8 'compact ] ] 0i8"),
    (ApiKey::AlterPartitionReassignments, "1000 v1+ 1i8 [ 't [ 0 ( 1 ) ] ]"),
    (ApiKey::ListPartitionReassignments, "1000 [ 't ( 0 ) ]"),
    (ApiKey::OffsetDelete, "'offsets [ 't [ 0 ] ]"),
    (ApiKey::DescribeClientQuotas, "[ 'user 0i8 'u ] 0i8"),
    // The value is the FLOAT64 1048576.
    (ApiKey::AlterClientQuotas, "[ [ 'user 'u ] \
        [ 'producer_byte_rate 4697254411347427328i64 0i8 ] ] 0i8"),
    (ApiKey::DescribeUserScramCredentials, "[ 'u ]"),
    (ApiKey::AlterUserScramCredentials, "[] \
        [ 'u 1i8 4096 =0123456789abcdef =0123456789abcdef0123456789abcdef ]"),
    (ApiKey::DescribeQuorum, "[ '__cluster_metadata [ 0 ] ]"),
    (ApiKey::UpdateFeatures, "1000 [ 'mainstem.version 9i16 v0-0 0i8 v1+ 1i8 ] v1+ 0i8"),
    (ApiKey::DescribeCluster, "1i8 v1+ 1i8 v2+ 1i8"),
    (ApiKey::DescribeProducers, "[ 't ( 0 ) ]"),
    (ApiKey::UnregisterBroker, "2"),
    (ApiKey::DescribeTransactions, "( 'tx )"),
    (ApiKey::ListTransactions, "( 'Ongoing ) ( 0i64 ) v1+ -1i64 v2+ 't.*"),
    (ApiKey::ConsumerGroupHeartbeat, "'c 'm 0 null 'rack 30000 ( 't ) v1+ 't.* 'uniform []"),
    (ApiKey::ConsumerGroupDescribe, "( 'c ) 1i8"),
    (ApiKey::ShareGroupHeartbeat, "'s 'm 0 'rack ( 't )"),
    (ApiKey::ShareGroupDescribe, "( 'idle ) 1i8"),
    (ApiKey::AlterShareGroupOffsets, "'idle [ 't [ 0 0i64 ] ]"),
    (ApiKey::DescribeShareGroupOffsets, "[ 'idle [ 't ( 0 ) ] ]"),
    (ApiKey::DeleteShareGroupOffsets, "'idle [ 't ]"),
    (ApiKey::ListConfigResources, "v1+ ( 2i8 )"),
    (ApiKey::DescribeTopicPartitions, "[ 't ] 100 -1i8"),
    (ApiKey::ShareFetch, "'pool 'm 0 40 1 65536 2 2 v2+ 1i8 v2+ 0i8 \
        [ $topic [ 0 [] ] ] [ $topic ( 1 ) ]"),
    (ApiKey::ShareAcknowledge, "'pool 'm v1-1 1 v2+ 2 v2+ 1i8 \
        [ $topic [ 0 [ v1-1 0i64 v1-1 0i64 v2+ 1i64 v2+ 1i64 ( v1-1 1i8 v2+ 4i8 ) ] ] ]"),
];

/// What the node has chosen. It chooses the same in every run.
#[derive(Default)]
pub(super) struct Ids {
    pub(super) topic: [u8; 16],
    /// The member of the group `g`.
    pub(super) member: Vec<u8>,
    /// The producer id of `tx`, whose epoch is 0.
    pub(super) producer: i64,
}

struct Encoder<'a> {
    ids: &'a Ids,
    version: i16,
    is_flexible: bool,
    tokens: Peekable<SplitWhitespace<'a>>,
    out: Vec<u8>,
}

// === impl Ids ===

impl Ids {
    /// The frame of the usual request of an API.
    pub(super) fn request(&self, key: ApiKey, version: i16) -> Vec<u8> {
        let found = TEMPLATES.iter().find(|(it, _)| *it == key);
        let (_, template) = found.unwrap_or_else(|| panic!("{key:?} needs a template"));
        self.encode(key, version, template)
    }

    /// The frame of any request.
    pub(super) fn encode(&self, key: ApiKey, version: i16, template: &str) -> Vec<u8> {
        let header = [(key as i16).to_be_bytes(), version.to_be_bytes()].concat();
        let mut encoder = Encoder {
            ids: self,
            version,
            is_flexible: key.request_header_version(version) == 2,
            tokens: template.split_whitespace().peekable(),
            // The correlation id and the client id follow.
            out: [&header[..], b"\0\0\0\x07\0\x04fuzz"].concat(),
        };
        encoder.tags();
        while encoder.tokens.peek().is_some() {
            encoder.field();
        }
        encoder.tags();
        framed(&encoder.out)
    }
}

pub(super) fn framed(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as i32).to_be_bytes(), bytes].concat()
}

/// The message of SASL PLAIN that logs in as `admin`.
pub(super) fn login() -> Vec<u8> {
    format!("\0admin\0{}", super::PASSWORD).into_bytes()
}

fn number(text: &str) -> i64 {
    text.parse()
        .unwrap_or_else(|_| panic!("not a number: {text}"))
}

// === impl Encoder ===

impl Encoder<'_> {
    fn field(&mut self) {
        let token = self.tokens.next().expect("a field");
        match token.split_at(1) {
            ("[" | "(", "") => {
                self.length(1, 4);
                while self.tokens.next_if(|it| ["]", ")"].contains(it)).is_none() {
                    self.field();
                }
                if token == "[" {
                    self.tags();
                }
            }
            ("[", "]") => self.length(0, 4),
            ("n", "one") => self.length(-1, 4),
            ("n", "ull") => self.length(-1, 2),
            ("'", text) => self.bytes(text.replace('%', &self.version.to_string()).as_bytes(), 2),
            ("=", text) => self.bytes(text.as_bytes(), 4),
            ("$", "topic") => self.out.extend(self.ids.topic),
            ("$", "member") => self.bytes(&self.ids.member, 2),
            ("$", "producer") => {
                self.integer(self.ids.producer, 8);
                self.integer(0, 2);
            }
            ("$", "batch") => self.bytes(&self.batch(false), 4),
            ("$", "transactional") => self.bytes(&self.batch(true), 4),
            ("$", "subscription") => self.bytes(SUBSCRIPTION, 4),
            ("$", "assignment") => self.bytes(ASSIGNMENT, 4),
            ("$", "login") => self.bytes(&login(), 4),
            ("v", range) => {
                let open = (range.trim_end_matches('+'), "99");
                let (min, max) = range.split_once('-').unwrap_or(open);
                let before = self.out.len();
                self.field();
                if !(number(min)..=number(max)).contains(&i64::from(self.version)) {
                    self.out.truncate(before);
                }
            }
            _ => {
                let (value, bits) = token.split_once('i').unwrap_or((token, "32"));
                self.integer(number(value), number(bits) as usize / 8);
            }
        }
    }

    fn integer(&mut self, value: i64, width: usize) {
        self.out.extend(&value.to_be_bytes()[8 - width..]);
    }

    /// A length of `width` bytes, or a compact one.
    fn length(&mut self, length: i64, width: usize) {
        if self.is_flexible {
            self.out
                .extend(mainstem_tests::mqtt::varint((length + 1) as usize))
        } else {
            self.integer(length, width)
        }
    }

    fn bytes(&mut self, bytes: &[u8], width: usize) {
        self.length(bytes.len() as i64, width);
        self.out.extend(bytes);
    }

    /// No tagged fields.
    fn tags(&mut self) {
        self.out.extend(self.is_flexible.then_some(0));
    }

    /// The versions of Produce take turns with the codecs, so that zstd falls to those that allow it.
    fn batch(&self, is_transactional: bool) -> Vec<u8> {
        let (id, first) = if is_transactional {
            (self.ids.producer, 0)
        } else {
            (-1, -1)
        };
        let mut builder = BatchBuilder::new(BatchOptions {
            codec: Codec::ALL[(self.version as usize + 2) % Codec::ALL.len()],
            attributes: Attributes(0).with_transactional(is_transactional),
            producer_id: ProducerId(id),
            producer_epoch: ProducerEpoch(first),
            base_sequence: Sequence(first.into()),
        });
        for value in [Some(&b"value"[..]), None] {
            let headers = [(&b"name"[..], value)];
            builder.push_record(0, TimestampMs(1000), Some(b"key"), value, headers);
        }
        builder.finish().expect("a small batch").to_vec()
    }
}
