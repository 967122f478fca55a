//! The checks of a caller's rights.

use mainstem_metadata::security::Operation;

use crate::{
    Caller,
    core::Core,
    rights::{Resource, Rights},
};

impl Core {
    /// Returns the rights of `caller`.
    #[inline]
    pub fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        self.authorization.rights(caller)
    }

    /// Whether an operation is allowed without security.
    pub fn allows_unsecured(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.authorization.allows_unsecured(operation, resource)
    }
}
