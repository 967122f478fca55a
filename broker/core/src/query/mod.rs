//! An operator's queries: pages, and the fan-out to other nodes.

pub mod fanout;
pub mod keys;
pub mod page;

use mainstem_admin_types::common::Error;

use crate::{ErrorCode, TopicError};

impl From<TopicError> for Error {
    fn from(TopicError { code, message }: TopicError) -> Self {
        match code {
            ErrorCode::UnknownTopicOrPartition => Self::NotFound(message),
            ErrorCode::TopicAlreadyExists => Self::Conflict(message),
            _ if code.is_retriable() => Self::Unavailable(message),
            _ => Self::Invalid(message),
        }
    }
}
