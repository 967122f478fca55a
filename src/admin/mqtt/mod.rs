//! The routes under `/mqtt`. Each module has the handlers of one resource.

pub(crate) mod routes;
