//! The parts of Fetch that read no log: fetch sessions (KIP-227), the lookups kept between
//! requests, and the encoding of responses as chains of slices.

pub(crate) mod encode;
pub(crate) mod kept;
pub(crate) mod session;
