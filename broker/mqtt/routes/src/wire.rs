//! The bodies of the calls with which nodes complete a change of the routes.
//!
//! ```text
//! MQTT_ROUTES call   version, the metadata version to wait for (u64)   -> version
//!                    ..., 1: then drain the forwarding queues          -> version
//!                    ..., 2, floor (u64), partition: then fence it     -> version, its end
//!                    ..., 3                                            -> version, that of the routes (u64)
//! ```

use bytes::Bytes;
use mainstem_broker_core::codec::{self, Input, Output, Reader, Writer, layout};
use mainstem_record::PartitionId;

/// The format version of the request and the response.
pub(super) const VERSION: u8 = 1;

/// Asks a node to apply the metadata up to `version`, and then to run `operation`.
pub(super) struct RoutesCall {
    pub(super) version: u64,
    pub(super) operation: Option<RoutesOperation>,
}

/// The step of a route change that a node takes after applying the metadata.
#[derive(Clone, Copy)]
pub(super) enum RoutesOperation {
    /// Waits for the publishes that the node is forwarding.
    Drain,
    /// Rejects publishes that were routed before `floor`, and returns the partition's end.
    Fence { floor: u64, id: PartitionId },
    /// Returns the version of the node's routes.
    RoutesVersion,
}

/// The encoding of an operation at the end of a body. No bytes mean no operation.
struct TrailingOperation;

layout! {
    struct RoutesCall { version, operation with TrailingOperation }
    enum RoutesOperation {
        1 => Drain,
        2 => Fence { floor, id },
        3 => RoutesVersion,
    }
}

/// Encodes the body of a [`RoutesCall`].
pub(super) fn encode_call(version: u64, operation: Option<RoutesOperation>) -> Bytes {
    codec::encode(VERSION, &RoutesCall { version, operation })
}

impl TrailingOperation {
    fn write(operation: &Option<RoutesOperation>, writer: &mut Writer) {
        if let Some(operation) = operation {
            writer.put(operation);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Option<RoutesOperation>> {
        if reader.rest().is_empty() {
            return Some(None);
        }
        reader.get().map(Some)
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};
    use mainstem_record::Offset;

    use super::*;

    #[test]
    fn golden_routes() {
        let fence = RoutesOperation::Fence {
            floor: 8,
            id: PARTITION,
        };
        let mut golden = Golden::default();
        for operation in [
            None,
            Some(RoutesOperation::Drain),
            Some(fence),
            Some(RoutesOperation::RoutesVersion),
        ] {
            let call = RoutesCall {
                version: 9,
                operation,
            };
            golden.pin(
                "call",
                &call,
                |call| encode_call(call.version, call.operation),
                |body| codec::decode(VERSION, body),
            );
        }
        golden.pin(
            "end",
            &Offset(500),
            |end| codec::encode(VERSION, end),
            |body| codec::decode(VERSION, body),
        );
        golden.pin(
            "version",
            &9_u64,
            |version| codec::encode(VERSION, version),
            |body| codec::decode(VERSION, body),
        );
        golden.check(env!("CARGO_MANIFEST_DIR"), "routes");
    }
}
