//! The coordinators of consumer groups ([`Groups`]) and of [`Transactions`], and the data path of share
//! groups ([`Shares`]).
//!
//! The coordinators share a crate because they need each other: offsets are committed in
//! transactions, and a transaction's markers go to the group log.

pub mod groups;
mod shares;
mod transactions;

pub use crate::{
    groups::{
        CommitPartition, CommitRequest, CommitTopic, CommitTopicAnswer, ConsumerHeartbeat,
        ConsumerHeartbeatAnswer, DeleteOffsetsTopic, DescribedConsumer, DescribedConsumerGroup,
        DescribedGroup, DescribedMember, GroupError, Groups, JoinAnswer, JoinMember, JoinRequest,
        LeaveMember, ListedGroup, OffsetPartition, OffsetTopic, ResolvedRegex, ShareHeartbeat,
        SyncAnswer, SyncRequest, TopicAssignment, unchecked,
    },
    shares::{
        Acknowledgement, ShareCall, ShareConnection, ShareLimits, ShareOffset, ShareOutcome,
        ShareRequest, ShareResponse, ShareSession, ShareStates, Shares, restart_share_states,
        share_position,
    },
    transactions::{
        CommitSpans, Commits, DescribedTransaction, TRANSACTION_PARTITIONS_MAX, TRANSACTION_STATES,
        TransactionFilter, Transactions,
    },
};
