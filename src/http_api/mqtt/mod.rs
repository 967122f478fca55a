//! The routes under `/mqtt`. Each module has the handlers of one resource.

pub(super) mod act;
pub(crate) mod delayed;
pub(crate) mod device;
pub(super) mod inspect;
pub(crate) mod requests;
pub(crate) mod routes;
