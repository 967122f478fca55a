//! The operations on this node's sessions that operators and presence need.

use std::{ops::Bound, sync::Arc};

use super::{
    describe::{self, Scope, View},
    waiting,
};
use crate::{
    PublishError,
    hub::Hub,
    operator::api::{Backlog, LastDisconnect},
};

/// A handle on this node's sessions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SessionAdmin(Arc<Hub>);

impl SessionAdmin {
    pub(crate) fn new(hub: &Arc<Hub>) -> Self {
        Self(hub.clone())
    }

    /// See [`View::of`].
    pub(crate) fn view(&self, client_id: &str, scope: Scope) -> Option<View> {
        View::of(&self.0, client_id, scope)
    }

    /// See [`describe::client_ids`].
    pub(crate) fn client_ids(&self, from: Bound<&str>, scope: Scope) -> Vec<Arc<str>> {
        describe::client_ids(&self.0, from, scope)
    }

    /// See [`describe::kick`].
    pub(crate) async fn kick(&self, client_id: &str) -> bool {
        describe::kick(&self.0, client_id).await
    }

    /// See [`describe::delete`].
    pub(crate) async fn delete(&self, client_id: &str) -> Result<bool, PublishError> {
        describe::delete(&self.0, client_id).await
    }

    /// Counts the messages of QoS 1 and 2 that a session has yet to be sent.
    pub(crate) async fn backlog(&self, view: &View) -> Backlog {
        waiting::backlog(&self.0, &view.entry).await
    }

    /// The end of a client's last connection to this node, if the node remembers it.
    pub(crate) fn last_disconnect(&self, client_id: &str) -> Option<LastDisconnect> {
        let node = self.0.core.node_id().0;
        self.0.sessions.devices.last_disconnect(client_id, node)
    }

    /// Waits for the retained messages of `filter` as a new subscription does. Returns whether they are known.
    pub(crate) async fn join_retained(&self, filter: &str) -> bool {
        self.0.join_retained(&[filter]).await
    }

    /// Reports the present connections to presence.
    pub(crate) async fn report_connected(&self) {
        self.0.report_connected().await;
    }
}
