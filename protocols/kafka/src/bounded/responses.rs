//! The shapes of the responses that a link reads, in the versions that [`crate::client`] asks for.

use super::schema::{
    Scalar::{Bool, Bytes, I8, I16, I32, I64, Str, Uuid},
    Struct, Tag,
    Type::{Many, Nested, One, Structs},
    all, from, plain, until,
};

static API: Struct = plain(&[all(One(I16)), all(One(I16)), all(One(I16))]);
pub(crate) static API_VERSIONS: Struct = plain(&[all(One(I16)), all(Structs(&API))]);

pub(crate) static SASL_HANDSHAKE: Struct = plain(&[all(One(I16)), all(Many(Str))]);

pub(crate) static SASL_AUTHENTICATE: Struct = plain(&[
    all(One(I16)),
    all(One(Str)),
    all(One(Bytes)),
    from(1, One(I64)),
]);

static BROKER: Struct = plain(&[all(One(I32)), all(One(Str)), all(One(I32)), all(One(Str))]);
static METADATA_PARTITION: Struct = plain(&[
    all(One(I16)),
    all(One(I32)),
    all(One(I32)),
    from(7, One(I32)),
    all(Many(I32)),
    all(Many(I32)),
    from(5, Many(I32)),
]);
static METADATA_TOPIC: Struct = plain(&[
    all(One(I16)),
    all(One(Str)),
    from(10, One(Uuid)),
    all(One(Bool)),
    all(Structs(&METADATA_PARTITION)),
    from(8, One(I32)),
]);
pub(crate) static METADATA: Struct = plain(&[
    all(One(I32)),
    all(Structs(&BROKER)),
    all(One(Str)),
    all(One(I32)),
    all(Structs(&METADATA_TOPIC)),
    from(8, One(I32)),
]);

static CREATED_TOPIC: Struct = plain(&[all(One(Str)), all(One(I16)), all(One(Str))]);
pub(crate) static CREATE_TOPICS: Struct = plain(&[all(One(I32)), all(Structs(&CREATED_TOPIC))]);

static SYNONYM: Struct = plain(&[all(One(Str)), all(One(Str)), all(One(I8))]);
static CONFIG: Struct = plain(&[
    all(One(Str)),
    all(One(Str)),
    all(One(Bool)),
    all(One(I8)),
    all(One(Bool)),
    all(Structs(&SYNONYM)),
]);
static DESCRIBED_RESOURCE: Struct = plain(&[
    all(One(I16)),
    all(One(Str)),
    all(One(I8)),
    all(One(Str)),
    all(Structs(&CONFIG)),
]);
pub(crate) static DESCRIBE_CONFIGS: Struct =
    plain(&[all(One(I32)), all(Structs(&DESCRIBED_RESOURCE))]);

pub(crate) static INIT_PRODUCER_ID: Struct =
    plain(&[all(One(I32)), all(One(I16)), all(One(I64)), all(One(I16))]);

static RECORD_ERROR: Struct = plain(&[all(One(I32)), all(One(Str))]);
static PRODUCE_PARTITION: Struct = plain(&[
    all(One(I32)),
    all(One(I16)),
    all(One(I64)),
    all(One(I64)),
    from(5, One(I64)),
    from(8, Structs(&RECORD_ERROR)),
    from(8, One(Str)),
]);
static PRODUCE_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&PRODUCE_PARTITION))]);
pub(crate) static PRODUCE: Struct = plain(&[all(Structs(&PRODUCE_TOPIC)), all(One(I32))]);

static OFFSETS_PARTITION: Struct = plain(&[
    all(One(I32)),
    all(One(I16)),
    all(One(I64)),
    all(One(I64)),
    from(4, One(I32)),
]);
static OFFSETS_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&OFFSETS_PARTITION))]);
pub(crate) static LIST_OFFSETS: Struct = plain(&[all(One(I32)), all(Structs(&OFFSETS_TOPIC))]);

static ABORTED: Struct = plain(&[all(One(I64)), all(One(I64))]);
static DIVERGING_EPOCH: Struct = plain(&[all(One(I32)), all(One(I64))]);
static CURRENT_LEADER: Struct = plain(&[all(One(I32)), all(One(I32))]);
static SNAPSHOT_ID: Struct = plain(&[all(One(I64)), all(One(I32))]);
static FETCH_PARTITION: Struct = Struct {
    fields: &[
        all(One(I32)),
        all(One(I16)),
        all(One(I64)),
        all(One(I64)),
        from(5, One(I64)),
        all(Structs(&ABORTED)),
        from(11, One(I32)),
        all(One(Bytes)),
    ],
    tags: &[
        nested(0, &DIVERGING_EPOCH),
        nested(1, &CURRENT_LEADER),
        nested(2, &SNAPSHOT_ID),
    ],
};
static FETCH_TOPIC: Struct = plain(&[
    until(12, One(Str)),
    from(13, One(Uuid)),
    all(Structs(&FETCH_PARTITION)),
]);
pub(crate) static FETCH: Struct = plain(&[
    all(One(I32)),
    from(7, One(I16)),
    from(7, One(I32)),
    all(Structs(&FETCH_TOPIC)),
]);

pub(crate) static FIND_COORDINATOR: Struct = plain(&[
    all(One(I32)),
    all(One(I16)),
    all(One(Str)),
    all(One(I32)),
    all(One(Str)),
    all(One(I32)),
]);

static MEMBER: Struct = plain(&[all(One(Str)), all(One(Bytes))]);
pub(crate) static JOIN_GROUP: Struct = plain(&[
    all(One(I32)),
    all(One(I16)),
    all(One(I32)),
    all(One(Str)),
    all(One(Str)),
    all(One(Str)),
    all(Structs(&MEMBER)),
]);

pub(crate) static SYNC_GROUP: Struct = plain(&[all(One(I32)), all(One(I16)), all(One(Bytes))]);

pub(crate) static HEARTBEAT: Struct = plain(&[all(One(I32)), all(One(I16))]);

static COMMITTED_PARTITION: Struct = plain(&[all(One(I32)), all(One(I16))]);
static COMMITTED_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&COMMITTED_PARTITION))]);
pub(crate) static OFFSET_COMMIT: Struct = plain(&[all(One(I32)), all(Structs(&COMMITTED_TOPIC))]);

const fn nested(tag: u32, schema: &'static Struct) -> Tag {
    Tag {
        tag,
        min: 12,
        kind: Nested(schema),
    }
}
