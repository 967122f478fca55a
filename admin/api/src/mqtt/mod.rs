//! The routes under `/mqtt`. Each module has the handlers of one resource.

pub(super) mod act;
pub(super) mod delayed;
pub(super) mod device;
pub(super) mod inspect;
mod payloads;
pub(super) mod routes;
pub(super) mod shared;
pub(super) mod top;
pub(super) mod trouble;
