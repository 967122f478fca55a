//! The shapes of the requests for the members and the start offsets of share groups.

use super::schema::{
    Scalar::{Bool, I32, I64, Str},
    Struct, TOPIC_INDEXES,
    Type::{Many, One, Structs},
    all, plain,
};

pub(crate) static SHARE_GROUP_HEARTBEAT: Struct = plain(&[
    all(One(Str)),
    all(One(Str)),
    all(One(I32)),
    all(One(Str)),
    all(Many(Str)),
]);

pub(crate) static SHARE_GROUP_DESCRIBE: Struct = plain(&[all(Many(Str)), all(One(Bool))]);

static DESCRIBED_GROUP: Struct = plain(&[all(One(Str)), all(Structs(&TOPIC_INDEXES))]);
pub(crate) static DESCRIBE_SHARE_GROUP_OFFSETS: Struct = plain(&[all(Structs(&DESCRIBED_GROUP))]);

static ALTERED_PARTITION: Struct = plain(&[all(One(I32)), all(One(I64))]);
static ALTERED_TOPIC: Struct = plain(&[all(One(Str)), all(Structs(&ALTERED_PARTITION))]);
pub(crate) static ALTER_SHARE_GROUP_OFFSETS: Struct =
    plain(&[all(One(Str)), all(Structs(&ALTERED_TOPIC))]);

static DELETED_TOPIC: Struct = plain(&[all(One(Str))]);
pub(crate) static DELETE_SHARE_GROUP_OFFSETS: Struct =
    plain(&[all(One(Str)), all(Structs(&DELETED_TOPIC))]);
