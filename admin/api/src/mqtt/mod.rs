//! The routes under `/mqtt`. Each module has the handlers of one resource.

pub(super) mod act;
pub mod delayed;
pub mod device;
pub(super) mod inspect;
pub mod payloads;
pub mod requests;
pub mod routes;
pub(super) mod shared;
pub(super) mod top;
pub(super) mod trouble;
