//! The schemas of the served requests, in as much detail as a walker needs to find every length.
//!
//! Field order, types and versions follow Kafka's message definitions (4.1). Only lengths matter,
//! so nullability, names and defaults are left to the codec. The tests of [`super`] check the table
//! against the codec by a round trip of generated requests.

pub(crate) use super::share_groups::{
    ALTER_SHARE_GROUP_OFFSETS, DELETE_SHARE_GROUP_OFFSETS, DESCRIBE_SHARE_GROUP_OFFSETS,
    SHARE_GROUP_DESCRIBE, SHARE_GROUP_HEARTBEAT,
};

/// A type that contains no other type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scalar {
    /// BOOLEAN, one byte.
    Bool,
    I8,
    I16,
    I32,
    /// INT64, or FLOAT64, which has the same length.
    I64,
    /// UUID, 16 bytes.
    Uuid,
    /// STRING or COMPACT_STRING, nullable or not.
    Str,
    /// BYTES, COMPACT_BYTES or RECORDS, nullable or not.
    Bytes,
}

/// The type of a field.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Type {
    /// One value.
    One(Scalar),
    /// An array of values, nullable or not.
    Many(Scalar),
    /// An array of structs, nullable or not.
    Structs(&'static Struct),
    /// One struct. Only tagged fields have this type.
    Nested(&'static Struct),
    /// One struct or null, after a marker byte.
    Nullable(&'static Struct),
}

/// A field with its range of versions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Field {
    pub(crate) min: i16,
    /// The last version, inclusive.
    pub(crate) max: i16,
    pub(crate) kind: Type,
}

/// A tagged field that the codec knows; others are skipped by their size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tag {
    pub(crate) tag: u32,
    /// The first version that has the field.
    pub(crate) min: i16,
    pub(crate) kind: Type,
}

/// A struct: its fields in order, then, in flexible versions, its tagged fields.
#[derive(Debug)]
pub(crate) struct Struct {
    /// The fields, in the order of the encoding.
    pub(crate) fields: &'static [Field],
    /// The tagged fields that the codec knows.
    pub(crate) tags: &'static [Tag],
}

use Scalar::{Bool, Bytes, I8, I16, I32, I64, Str, Uuid};
use Type::{Many, Nested, Nullable, One, Structs};

pub(super) const fn all(kind: Type) -> Field {
    between(0, i16::MAX, kind)
}

pub(super) const fn from(min: i16, kind: Type) -> Field {
    between(min, i16::MAX, kind)
}

pub(super) const fn until(max: i16, kind: Type) -> Field {
    between(0, max, kind)
}

const fn between(min: i16, max: i16, kind: Type) -> Field {
    Field { min, max, kind }
}

pub(super) const fn plain(fields: &'static [Field]) -> Struct {
    Struct { fields, tags: &[] }
}

pub(crate) static API_VERSIONS: Struct = plain(&[from(3, One(Str)), from(3, One(Str))]);

static METADATA_TOPIC: Struct = plain(&[from(10, One(Uuid)), all(One(Str))]);
pub(crate) static METADATA: Struct = plain(&[
    all(Structs(&METADATA_TOPIC)),
    from(4, One(Bool)),
    between(8, 10, One(Bool)),
    from(8, One(Bool)),
]);

static ACKNOWLEDGEMENT: Struct = plain(&[all(One(I64)), all(One(I64)), all(Many(I8))]);
static SHARE_PARTITION: Struct = plain(&[all(One(I32)), all(Structs(&ACKNOWLEDGEMENT))]);
static SHARE_TOPIC: Struct = plain(&[all(One(Uuid)), all(Structs(&SHARE_PARTITION))]);
static SHARE_FORGOTTEN: Struct = plain(&[all(One(Uuid)), all(Many(I32))]);
pub(crate) static SHARE_FETCH: Struct = plain(&[
    all(One(Str)),
    all(One(Str)),
    all(One(I32)),
    all(One(I32)),
    all(One(I32)),
    all(One(I32)),
    all(One(I32)),
    all(One(I32)),
    from(2, One(I8)),
    from(2, One(Bool)),
    all(Structs(&SHARE_TOPIC)),
    all(Structs(&SHARE_FORGOTTEN)),
]);
pub(crate) static SHARE_ACKNOWLEDGE: Struct = plain(&[
    all(One(Str)),
    all(One(Str)),
    all(One(I32)),
    from(2, One(Bool)),
    all(Structs(&SHARE_TOPIC)),
]);

static PRODUCE_PARTITION: Struct = plain(&[all(One(I32)), all(One(Bytes))]);
static PRODUCE_TOPIC: Struct = plain(&[
    until(12, One(Str)),
    from(13, One(Uuid)),
    all(Structs(&PRODUCE_PARTITION)),
]);
pub(crate) static PRODUCE: Struct = plain(&[
    all(One(Str)),
    all(One(I16)),
    all(One(I32)),
    all(Structs(&PRODUCE_TOPIC)),
]);

static FETCH_REPLICA: Struct = plain(&[from(15, One(I32)), from(15, One(I64))]);
static FETCH_PARTITION: Struct = Struct {
    fields: &[
        all(One(I32)),
        from(9, One(I32)),
        all(One(I64)),
        from(12, One(I32)),
        from(5, One(I64)),
        all(One(I32)),
    ],
    tags: &[
        Tag {
            tag: 0,
            min: 17,
            kind: One(Uuid),
        },
        Tag {
            tag: 1,
            min: 18,
            kind: One(I64),
        },
    ],
};
static FETCH_TOPIC: Struct = plain(&[
    until(12, One(Str)),
    from(13, One(Uuid)),
    all(Structs(&FETCH_PARTITION)),
]);
static FETCH_FORGOTTEN: Struct = plain(&[
    between(7, 12, One(Str)),
    from(13, One(Uuid)),
    from(7, Many(I32)),
]);
pub(crate) static FETCH: Struct = Struct {
    fields: &[
        until(14, One(I32)),
        all(One(I32)),
        all(One(I32)),
        all(One(I32)),
        all(One(I8)),
        from(7, One(I32)),
        from(7, One(I32)),
        all(Structs(&FETCH_TOPIC)),
        from(7, Structs(&FETCH_FORGOTTEN)),
        from(11, One(Str)),
    ],
    tags: &[
        Tag {
            tag: 0,
            min: 12,
            kind: One(Str),
        },
        Tag {
            tag: 1,
            min: 15,
            kind: Nested(&FETCH_REPLICA),
        },
    ],
};

static LIST_OFFSETS_PARTITION: Struct = plain(&[all(One(I32)), from(4, One(I32)), all(One(I64))]);
static LIST_OFFSETS_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&LIST_OFFSETS_PARTITION))]);
pub(crate) static LIST_OFFSETS: Struct = plain(&[
    all(One(I32)),
    from(2, One(I8)),
    all(Structs(&LIST_OFFSETS_TOPIC)),
    from(10, One(I32)),
]);

pub(crate) static FIND_COORDINATOR: Struct =
    plain(&[until(3, One(Str)), from(1, One(I8)), from(4, Many(Str))]);

static JOIN_GROUP_PROTOCOL: Struct = plain(&[all(One(Str)), all(One(Bytes))]);
pub(crate) static JOIN_GROUP: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    from(1, One(I32)),
    all(One(Str)),
    from(5, One(Str)),
    all(One(Str)),
    all(Structs(&JOIN_GROUP_PROTOCOL)),
    from(8, One(Str)),
]);

static SYNC_GROUP_ASSIGNMENT: Struct = plain(&[all(One(Str)), all(One(Bytes))]);
pub(crate) static SYNC_GROUP: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    all(One(Str)),
    from(3, One(Str)),
    from(5, One(Str)),
    from(5, One(Str)),
    all(Structs(&SYNC_GROUP_ASSIGNMENT)),
]);

pub(crate) static HEARTBEAT: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    all(One(Str)),
    from(3, One(Str)),
]);

static LEAVE_GROUP_MEMBER: Struct =
    plain(&[from(3, One(Str)), from(3, One(Str)), from(5, One(Str))]);
pub(crate) static LEAVE_GROUP: Struct = plain(&[
    all(One(Str)),
    until(2, One(Str)),
    from(3, Structs(&LEAVE_GROUP_MEMBER)),
]);

static OFFSET_COMMIT_PARTITION: Struct = plain(&[
    all(One(I32)),
    all(One(I64)),
    from(6, One(I32)),
    all(One(Str)),
]);
static OFFSET_COMMIT_TOPIC: Struct =
    plain(&[all(One(Str)), all(Structs(&OFFSET_COMMIT_PARTITION))]);
pub(crate) static OFFSET_COMMIT: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    all(One(Str)),
    from(7, One(Str)),
    until(4, One(I64)),
    all(Structs(&OFFSET_COMMIT_TOPIC)),
]);

static OFFSET_FETCH_TOPIC: Struct = plain(&[all(One(Str)), all(Many(I32))]);
static OFFSET_FETCH_GROUP: Struct = plain(&[
    all(One(Str)),
    from(9, One(Str)),
    from(9, One(I32)),
    all(Structs(&OFFSET_FETCH_TOPIC)),
]);
pub(crate) static OFFSET_FETCH: Struct = plain(&[
    until(7, One(Str)),
    until(7, Structs(&OFFSET_FETCH_TOPIC)),
    from(8, Structs(&OFFSET_FETCH_GROUP)),
    from(7, One(Bool)),
]);

pub(crate) static LIST_GROUPS: Struct = plain(&[from(4, Many(Str)), from(5, Many(Str))]);

pub(crate) static DESCRIBE_GROUPS: Struct = plain(&[all(Many(Str)), from(3, One(Bool))]);

static CONSUMER_GROUP_OWNED: Struct = plain(&[all(One(Uuid)), all(Many(I32))]);
pub(crate) static CONSUMER_GROUP_HEARTBEAT: Struct = plain(&[
    all(One(Str)),
    all(One(Str)),
    all(One(I32)),
    all(One(Str)),
    all(One(Str)),
    all(One(I32)),
    all(Many(Str)),
    from(1, One(Str)),
    all(One(Str)),
    all(Structs(&CONSUMER_GROUP_OWNED)),
]);

pub(crate) static CONSUMER_GROUP_DESCRIBE: Struct = plain(&[all(Many(Str)), all(One(Bool))]);

pub(crate) static DELETE_GROUPS: Struct = plain(&[all(Many(Str))]);

static OFFSET_DELETE_PARTITION: Struct = plain(&[all(One(I32))]);
static OFFSET_DELETE_TOPIC: Struct =
    plain(&[all(One(Str)), all(Structs(&OFFSET_DELETE_PARTITION))]);
pub(crate) static OFFSET_DELETE: Struct =
    plain(&[all(One(Str)), all(Structs(&OFFSET_DELETE_TOPIC))]);

static CREATE_TOPICS_ASSIGNMENT: Struct = plain(&[all(One(I32)), all(Many(I32))]);
static CREATE_TOPICS_CONFIG: Struct = plain(&[all(One(Str)), all(One(Str))]);
static CREATE_TOPICS_TOPIC: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    all(One(I16)),
    all(Structs(&CREATE_TOPICS_ASSIGNMENT)),
    all(Structs(&CREATE_TOPICS_CONFIG)),
]);
pub(crate) static CREATE_TOPICS: Struct = plain(&[
    all(Structs(&CREATE_TOPICS_TOPIC)),
    all(One(I32)),
    all(One(Bool)),
]);

static DELETE_TOPICS_TOPIC: Struct = plain(&[all(One(Str)), all(One(Uuid))]);
pub(crate) static DELETE_TOPICS: Struct = plain(&[
    from(6, Structs(&DELETE_TOPICS_TOPIC)),
    until(5, Many(Str)),
    all(One(I32)),
]);

static CREATE_PARTITIONS_ASSIGNMENT: Struct = plain(&[all(Many(I32))]);
static CREATE_PARTITIONS_TOPIC: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    all(Structs(&CREATE_PARTITIONS_ASSIGNMENT)),
]);
pub(crate) static CREATE_PARTITIONS: Struct = plain(&[
    all(Structs(&CREATE_PARTITIONS_TOPIC)),
    all(One(I32)),
    all(One(Bool)),
]);

static DELETE_RECORDS_PARTITION: Struct = plain(&[all(One(I32)), all(One(I64))]);
static DELETE_RECORDS_TOPIC: Struct =
    plain(&[all(One(Str)), all(Structs(&DELETE_RECORDS_PARTITION))]);
pub(crate) static DELETE_RECORDS: Struct =
    plain(&[all(Structs(&DELETE_RECORDS_TOPIC)), all(One(I32))]);

static DESCRIBE_CONFIGS_RESOURCE: Struct = plain(&[all(One(I8)), all(One(Str)), all(Many(Str))]);
pub(crate) static DESCRIBE_CONFIGS: Struct = plain(&[
    all(Structs(&DESCRIBE_CONFIGS_RESOURCE)),
    all(One(Bool)),
    from(3, One(Bool)),
]);

static INCREMENTAL_CONFIG: Struct = plain(&[all(One(Str)), all(One(I8)), all(One(Str))]);
static INCREMENTAL_RESOURCE: Struct = plain(&[
    all(One(I8)),
    all(One(Str)),
    all(Structs(&INCREMENTAL_CONFIG)),
]);
pub(crate) static INCREMENTAL_ALTER_CONFIGS: Struct =
    plain(&[all(Structs(&INCREMENTAL_RESOURCE)), all(One(Bool))]);

static ALTER_CONFIG: Struct = plain(&[all(One(Str)), all(One(Str))]);
static ALTER_RESOURCE: Struct = plain(&[all(One(I8)), all(One(Str)), all(Structs(&ALTER_CONFIG))]);
pub(crate) static ALTER_CONFIGS: Struct = plain(&[all(Structs(&ALTER_RESOURCE)), all(One(Bool))]);

pub(crate) static DESCRIBE_CLUSTER: Struct =
    plain(&[all(One(Bool)), from(1, One(I8)), from(2, One(Bool))]);

pub(crate) static UNREGISTER_BROKER: Struct = plain(&[all(One(I32))]);

pub(crate) static DESCRIBE_LOG_DIRS: Struct = plain(&[all(Structs(&TOPIC_INDEXES))]);

static REASSIGNED_PARTITION: Struct = plain(&[all(One(I32)), all(Many(I32))]);
static REASSIGNED_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&REASSIGNED_PARTITION))]);
pub(crate) static ALTER_PARTITION_REASSIGNMENTS: Struct = plain(&[
    all(One(I32)),
    from(1, One(Bool)),
    all(Structs(&REASSIGNED_TOPIC)),
]);

pub(crate) static LIST_PARTITION_REASSIGNMENTS: Struct =
    plain(&[all(One(I32)), all(Structs(&TOPIC_INDEXES))]);

pub(crate) static ELECT_LEADERS: Struct = plain(&[
    from(1, One(I8)),
    all(Structs(&TOPIC_INDEXES)),
    all(One(I32)),
]);

static QUORUM_PARTITION: Struct = plain(&[all(One(I32))]);
static QUORUM_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&QUORUM_PARTITION))]);
pub(crate) static DESCRIBE_QUORUM: Struct = plain(&[all(Structs(&QUORUM_TOPIC))]);

static FEATURE_UPDATE: Struct = plain(&[
    all(One(Str)),
    all(One(I16)),
    until(0, One(Bool)),
    from(1, One(I8)),
]);
pub(crate) static UPDATE_FEATURES: Struct = plain(&[
    all(One(I32)),
    all(Structs(&FEATURE_UPDATE)),
    from(1, One(Bool)),
]);

pub(crate) static LIST_CONFIG_RESOURCES: Struct = plain(&[from(1, Many(I8))]);

static TOPIC_NAME: Struct = plain(&[all(One(Str))]);
static PARTITION_CURSOR: Struct = plain(&[all(One(Str)), all(One(I32))]);
pub(crate) static DESCRIBE_TOPIC_PARTITIONS: Struct = plain(&[
    all(Structs(&TOPIC_NAME)),
    all(One(I32)),
    all(Nullable(&PARTITION_CURSOR)),
]);

pub(crate) static INIT_PRODUCER_ID: Struct = plain(&[
    all(One(Str)),
    all(One(I32)),
    from(3, One(I64)),
    from(3, One(I16)),
]);

/// A topic's name with partition indexes.
pub(super) static TOPIC_INDEXES: Struct = plain(&[all(One(Str)), all(Many(I32))]);
static TXN_TO_ADD_TO: Struct = plain(&[
    all(One(Str)),
    all(One(I64)),
    all(One(I16)),
    all(One(Bool)),
    all(Structs(&TOPIC_INDEXES)),
]);
pub(crate) static ADD_PARTITIONS_TO_TXN: Struct = plain(&[
    from(4, Structs(&TXN_TO_ADD_TO)),
    until(3, One(Str)),
    until(3, One(I64)),
    until(3, One(I16)),
    until(3, Structs(&TOPIC_INDEXES)),
]);

pub(crate) static ADD_OFFSETS_TO_TXN: Struct =
    plain(&[all(One(Str)), all(One(I64)), all(One(I16)), all(One(Str))]);

pub(crate) static END_TXN: Struct =
    plain(&[all(One(Str)), all(One(I64)), all(One(I16)), all(One(Bool))]);

static TXN_MARKER: Struct = plain(&[
    all(One(I64)),
    all(One(I16)),
    all(One(Bool)),
    all(Structs(&TOPIC_INDEXES)),
    all(One(I32)),
]);
pub(crate) static WRITE_TXN_MARKERS: Struct = plain(&[all(Structs(&TXN_MARKER))]);

static TXN_COMMIT_PARTITION: Struct = plain(&[
    all(One(I32)),
    all(One(I64)),
    from(2, One(I32)),
    all(One(Str)),
]);
static TXN_COMMIT_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&TXN_COMMIT_PARTITION))]);
pub(crate) static TXN_OFFSET_COMMIT: Struct = plain(&[
    all(One(Str)),
    all(One(Str)),
    all(One(I64)),
    all(One(I16)),
    from(3, One(I32)),
    from(3, One(Str)),
    from(3, One(Str)),
    all(Structs(&TXN_COMMIT_TOPIC)),
]);

pub(crate) static DESCRIBE_PRODUCERS: Struct = plain(&[all(Structs(&TOPIC_INDEXES))]);

pub(crate) static DESCRIBE_TRANSACTIONS: Struct = plain(&[all(Many(Str))]);

pub(crate) static LIST_TRANSACTIONS: Struct = plain(&[
    all(Many(Str)),
    all(Many(I64)),
    from(1, One(I64)),
    from(2, One(Str)),
]);

static LEADER_EPOCH_PARTITION: Struct = plain(&[all(One(I32)), all(One(I32)), all(One(I32))]);
static LEADER_EPOCH_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&LEADER_EPOCH_PARTITION))]);
pub(crate) static OFFSET_FOR_LEADER_EPOCH: Struct =
    plain(&[from(3, One(I32)), all(Structs(&LEADER_EPOCH_TOPIC))]);

pub(crate) static SASL_HANDSHAKE: Struct = plain(&[all(One(Str))]);

pub(crate) static SASL_AUTHENTICATE: Struct = plain(&[all(One(Bytes))]);

/// An ACL, or a filter for ACLs.
const ACL_FIELDS: &[Field] = &[
    all(One(I8)),
    all(One(Str)),
    all(One(I8)),
    all(One(Str)),
    all(One(Str)),
    all(One(I8)),
    all(One(I8)),
];
static ACL: Struct = plain(ACL_FIELDS);
pub(crate) static DESCRIBE_ACLS: Struct = plain(ACL_FIELDS);
pub(crate) static CREATE_ACLS: Struct = plain(&[all(Structs(&ACL))]);
pub(crate) static DELETE_ACLS: Struct = plain(&[all(Structs(&ACL))]);

static QUOTA_COMPONENT: Struct = plain(&[all(One(Str)), all(One(I8)), all(One(Str))]);
pub(crate) static DESCRIBE_CLIENT_QUOTAS: Struct =
    plain(&[all(Structs(&QUOTA_COMPONENT)), all(One(Bool))]);

static QUOTA_ENTITY: Struct = plain(&[all(One(Str)), all(One(Str))]);
static QUOTA_OP: Struct = plain(&[all(One(Str)), all(One(I64)), all(One(Bool))]);
static QUOTA_ENTRY: Struct = plain(&[all(Structs(&QUOTA_ENTITY)), all(Structs(&QUOTA_OP))]);
pub(crate) static ALTER_CLIENT_QUOTAS: Struct =
    plain(&[all(Structs(&QUOTA_ENTRY)), all(One(Bool))]);

static SCRAM_USER: Struct = plain(&[all(One(Str))]);
pub(crate) static DESCRIBE_USER_SCRAM_CREDENTIALS: Struct = plain(&[all(Structs(&SCRAM_USER))]);

static SCRAM_DELETION: Struct = plain(&[all(One(Str)), all(One(I8))]);
static SCRAM_UPSERTION: Struct = plain(&[
    all(One(Str)),
    all(One(I8)),
    all(One(I32)),
    all(One(Bytes)),
    all(One(Bytes)),
]);
pub(crate) static ALTER_USER_SCRAM_CREDENTIALS: Struct = plain(&[
    all(Structs(&SCRAM_DELETION)),
    all(Structs(&SCRAM_UPSERTION)),
]);
