//! The trait through which the service uses consensus, so that only one module depends on the Raft
//! library.

use mainstem_env::BoxFuture;
use mainstem_record::BrokerId;
use tokio::sync::watch;

use crate::{
    command::{Applied, Command},
    error::{MetadataError, ProposeError},
    quorum::{Leadership, QuorumStatus},
    service::MetadataHealth,
};

/// A replicated log of commands. Every committed command is applied in the same order on every
/// replica, and is visible in the local image before the proposer gets the result.
pub(crate) trait MetadataLog: Send + Sync {
    /// Commits and applies one command. With a `term`, only this node as the leader of that term
    /// may append the command.
    fn propose(
        &self,
        command: Command,
        term: Option<u64>,
    ) -> BoxFuture<'_, Result<Applied, ProposeError>>;
    /// Waits until the local image holds everything that was committed before the call.
    fn barrier(&self) -> BoxFuture<'_, Result<(), ProposeError>>;
    /// Removes a node from the quorum permanently.
    fn remove_node(&self, node: BrokerId) -> BoxFuture<'_, Result<(), ProposeError>>;
    /// Returns a watch on the quorum's leader.
    fn leadership(&self) -> watch::Receiver<Leadership>;
    /// Gives the other voters time to elect one of themselves. Returns false if there are none,
    /// or if this node has done so recently.
    fn yield_leadership(&self) -> bool;
    /// The quorum as this node sees it.
    fn status(&self) -> QuorumStatus;
    /// The members that keep the feature level below the latest one.
    fn feature_level_holders(&self) -> BoxFuture<'_, Vec<BrokerId>>;
    /// Returns the log's progress and failure state.
    fn health(&self) -> MetadataHealth;
    /// Stops the log, writes everything out and releases the store. A second call does nothing.
    fn close(&self) -> BoxFuture<'_, Result<(), MetadataError>>;
}
