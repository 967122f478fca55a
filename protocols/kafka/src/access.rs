//! Authorization of requests.
//!
//! Each row of the API table states the API's [`Access`]. Handlers name the resources, in the order
//! in which Kafka checks them, and always before revealing whether a resource exists. Without
//! security every check passes, except that the stored credentials stay closed.
//!
//! A broker method that takes the caller checks the caller's rights. The handler checks first only
//! where Kafka's order or response needs that. The handler then does not pass on the denied
//! resources, so that a denial is audited once.

use mainstem_broker_kafka::{
    ErrorCode, Rights,
    security::{Authorizer, Operation, Resource, ResourceType},
};

use crate::context::Call;

/// READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS and ALTER_CONFIGS, as bits.
const TOPIC_OPERATIONS: i32 = 0b1101_1111_1000;
/// READ, DELETE, DESCRIBE, DESCRIBE_CONFIGS and ALTER_CONFIGS, as bits.
const GROUP_OPERATIONS: i32 = 0b1101_0100_1000;
/// CREATE, ALTER, DESCRIBE, CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS and IDEMPOTENT_WRITE, as
/// bits.
const CLUSTER_OPERATIONS: i32 = 0b1_1111_1010_0000;
/// WRITE and DESCRIBE, as bits.
const TRANSACTIONAL_ID_OPERATIONS: i32 = 0b1_0001_0000;

/// The authentication and authorization that an API requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Nothing is required, because the API is part of the login.
    Open,
    /// A login, and no ACL.
    Login,
    /// A login, and this operation on the resources of the request. See [`Call::authorize`].
    Needs(Operation),
}

// === impl Call ===

impl Call<'_> {
    /// The authorizer, or `None` without security.
    pub(crate) fn authorizer(&self) -> Option<&Authorizer> {
        Some(self.broker().security()?.authorizer())
    }

    /// The caller's rights.
    pub(crate) fn rights(&self) -> Rights<'_> {
        self.broker().rights(self.caller)
    }

    /// Checks the operation that the API table states. A denial is audited.
    pub(crate) fn authorize(&self, resource: Resource<'_>) -> Result<(), ErrorCode> {
        match self.api().access {
            Access::Needs(operation) => self.authorize_as(operation, resource),
            Access::Open | Access::Login => Ok(()),
        }
    }

    /// Checks a further operation that the request needs. A denial is audited.
    pub(crate) fn authorize_as(
        &self,
        operation: Operation,
        resource: Resource<'_>,
    ) -> Result<(), ErrorCode> {
        self.rights().check(operation, resource)
    }

    /// Rejects a Fetch that names a replica. Replicas do not use the Kafka protocol, so no
    /// principal is one. Without security, the request is served as a consumer's.
    pub(crate) fn reject_replica(&self, replica_id: i32) -> Result<(), ErrorCode> {
        match self.broker().security() {
            Some(security) if replica_id >= 0 => {
                let operation = Operation::ClusterAction.name();
                let resource = format_args!("replica {replica_id}");
                security.audit().denied(self.caller, operation, &resource);
                Err(ErrorCode::TopicAuthorizationFailed)
            }
            _ => Ok(()),
        }
    }

    /// Whether an operation is allowed. Writes no audit entry, so this suits filtering a list, or a
    /// first try.
    pub(crate) fn allows(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.authorizer()
            .is_none_or(|acls| acls.allows(self.caller, operation, resource))
    }

    /// Whether an operation is allowed on at least one topic, existing or not.
    pub(crate) fn allows_some_topic(&self, operation: Operation) -> bool {
        self.authorizer()
            .is_none_or(|acls| acls.allows_some(self.caller, operation, ResourceType::Topic))
    }

    /// The value of an `authorized_operations` field (KIP-430).
    pub(crate) fn authorized_operations(&self, resource: Resource<'_>) -> i32 {
        match (self.authorizer(), resource) {
            (Some(_), Resource::Cluster) if !self.allows(Operation::Describe, resource) => 0,
            (Some(acls), _) => acls.authorized_operations(self.caller, resource),
            (None, Resource::Topic(_)) => TOPIC_OPERATIONS,
            (None, Resource::Group(_)) => GROUP_OPERATIONS,
            (None, Resource::Cluster | Resource::Metrics) => CLUSTER_OPERATIONS,
            (None, Resource::TransactionalId(_)) => TRANSACTIONAL_ID_OPERATIONS,
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_broker_kafka::security::Operation::*;

    use super::*;

    #[test]
    fn operations_are_the_bits_of_kafkas_acl_operations() {
        let bits = |all: &[Operation]| all.iter().map(|one| 1 << one.code()).sum::<i32>();
        let common = bits(&[Describe, DescribeConfigs, AlterConfigs]);
        let topic = bits(&[Read, Write, Create, Delete, Alter]);
        let cluster = bits(&[Create, Alter, ClusterAction, IdempotentWrite]);
        assert_eq!(TOPIC_OPERATIONS, common | topic);
        assert_eq!(GROUP_OPERATIONS, common | bits(&[Read, Delete]));
        assert_eq!(CLUSTER_OPERATIONS, common | cluster);
        assert_eq!(TRANSACTIONAL_ID_OPERATIONS, bits(&[Write, Describe]));
    }
}
