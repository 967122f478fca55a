//! Moves a session between nodes. When a client connects to another node, that node asks the owner
//! to release the session, and then claims the session.
//!
//! The owner ends the connection as in a takeover, stores the connection's publishes and will, and
//! writes the session's last state. So the new owner finds no due will, and nothing of the old
//! connection is in flight. If the owner does not answer, the new owner publishes the will from the
//! session's record. The owner does nothing if the connecting user may not have the client id.
//!
//! ```text
//! MQTT_SESSIONS call   version, client id, the connecting user unless anonymous
//! its response         version, the session's user if the connecting user displaces it
//! ```

use std::sync::{Arc, Weak};

use futures_util::future::try_join;
use mainstem_broker_core::{
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    codec::{self, Reader, Writer, layout},
    routing::wire::Claim,
};
use mainstem_broker_mapping::User;
use mainstem_peers::Service;

use super::{DisplacementAudit, SessionLifecycle, connect_queue::QueuedConnect};
use crate::{
    limits::RELEASE_TIMEOUT,
    rules::Standing,
    session::{
        state::{SessionEntry, SessionState, encode},
        store::keeping::is_owner_live,
    },
    types::{ConnectError, Disconnect},
};

/// The format version of the inter-node request that asks a session's owner to release the session,
/// and of the response.
const VERSION: u8 = 1;

/// The request by which the node that a client has just connected to asks the session's current
/// owner to give the session up.
struct ReleaseRequest<'a> {
    client: &'a str,
    /// The user who is connecting at the requesting node, so that the owner keeps another user's
    /// session. `None` for an anonymous client.
    user: Option<User>,
}

/// The owner's response, once it has released the session or has declined to.
struct ReleaseResponse {
    /// The user from whom the connecting user takes the client id.
    displaced: Option<User>,
}

/// The wire encoding of the optional user at the end of a request or a response. No bytes mean no
/// user.
struct TrailingUser;

layout! {
    struct ReleaseRequest<'a> { client, user with TrailingUser }
    struct ReleaseResponse { displaced with TrailingUser }
}

// === impl TrailingUser ===

impl TrailingUser {
    fn write(user: &Option<User>, writer: &mut Writer) {
        if let Some(user) = user {
            user.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Option<User>> {
        User::read_trailing(reader)
    }
}

// === impl SessionLifecycle ===

impl SessionLifecycle {
    /// Starts answering the requests by which other nodes ask this node to give up a session whose
    /// client has connected there.
    pub(crate) fn serve_releases(self: &Arc<Self>) {
        Endpoint::calls(Arc::downgrade(self), reply).serve(&self.core, Service::MQTT_SESSIONS);
    }

    /// Asks the owner of a client's session to release it, if the owner is another node. Returns
    /// the claim that was found. Fails only if the CONNECT is cancelled.
    pub(crate) async fn request_release(
        &self,
        client: &str,
        user: Option<&User>,
        queued: &mut QueuedConnect<'_, '_>,
        displacement: &mut DisplacementAudit<'_>,
    ) -> Result<Option<Claim>, ConnectError> {
        let here = self.sessions.entries.get(client);
        let may_be_elsewhere = match here {
            Some(entry) => entry.state.lock().is_released(),
            // A claim that is not applied here yet shows up when this node's claim is rejected.
            None => self.sessions.owners.claim(client).is_some(),
        };
        if !may_be_elsewhere {
            return Ok(None);
        }
        Box::pin(self.call_present_owner(client, user, queued, displacement)).await
    }

    /// Asks the owner that the applied records name to release a session, and meanwhile checks that
    /// the partition's leader knows no later claim. Returns the present claim.
    async fn call_present_owner(
        &self,
        client: &str,
        user: Option<&User>,
        queued: &mut QueuedConnect<'_, '_>,
        displacement: &mut DisplacementAudit<'_>,
    ) -> Result<Option<Claim>, ConnectError> {
        let owners = &self.sessions.owners;
        let applied = owners.claim(client);
        let catching_up = async {
            // If the leader cannot be asked now, the claim that is applied is the best guess.
            let _ = owners.apply_committed(owners.part_of(client)).await;
            Ok(())
        };
        try_join(
            catching_up,
            self.call_owner(applied, client, user, queued, displacement),
        )
        .await?;

        let present = owners.claim(client);
        if present != applied {
            self.call_owner(present, client, user, queued, displacement)
                .await?;
        }
        Ok(present)
    }

    /// Asks the owner of `claim` to release a session, if that owner is another live node.
    async fn call_owner(
        &self,
        claim: Option<Claim>,
        client: &str,
        user: Option<&User>,
        queued: &mut QueuedConnect<'_, '_>,
        displacement: &mut DisplacementAudit<'_>,
    ) -> Result<(), ConnectError> {
        let is_callable = |claim: &Claim| {
            claim.owner != self.core.me() && is_owner_live(&self.core.image(), claim.owner)
        };
        let Some(claim) = claim.filter(is_callable) else {
            return Ok(());
        };
        let Some(access) = self.core.routing.access() else {
            return Ok(());
        };

        let user = user.cloned();
        let body = codec::encode(VERSION, &ReleaseRequest { client, user });
        let owner = claim.owner.broker;
        let peers = access.peers().clone();
        let turns = self.sessions.owners.release_turns(owner);
        let call = async {
            // The semaphore is never closed.
            let turn = turns.acquire_owned().await;

            // The call keeps its turn if the CONNECT is cancelled, because the owner still works on it.
            let calling = self.core.env.start("mqtt session release", async move {
                let _turn = turn;
                let service = Service::MQTT_SESSIONS;
                peers.call(owner, service, body, RELEASE_TIMEOUT).await
            });
            match calling.await {
                Ok(Ok(body)) => {
                    let response = codec::decode::<ReleaseResponse>(VERSION, &body);
                    if let Some(user) = response.and_then(|response| response.displaced) {
                        displacement.record(&user);
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(%owner, %error, "session owner did not release the session; claiming it");
                }
                // This node is stopping.
                Err(_) => {}
            }
        };

        let mut images = self.core.metadata.changes();
        let released_or_lost = async {
            tokio::select! {
                biased;
                () = call => {}
                _ = images.wait_for(|_| !is_owner_live(&self.core.image(), claim.owner)) => {}
            }
        };
        queued.wait_for_release(released_or_lost).await
    }

    /// Answers another node's request to release the session of `client` to `claimant`.
    async fn answer_release(
        self: &Arc<Self>,
        client: &str,
        claimant: Option<&User>,
    ) -> ReleaseResponse {
        // Wait for an acquisition in flight, after which the session has an entry.
        drop(self.sessions.owners.acquiring(client).lock().await);
        let Some(entry) = self.sessions.entries.get(client) else {
            return ReleaseResponse { displaced: None };
        };

        let displaced = self.sessions.displaced_user(&entry.state.lock(), claimant);
        self.release_session(entry, claimant).await;
        ReleaseResponse { displaced }
    }

    /// Gives up a session at another node's request: ends the local connection, and returns when
    /// the client's publishes, will and session state are stored. Does nothing if `claimant` may
    /// not have the client id.
    async fn release_session(self: &Arc<Self>, entry: Arc<SessionEntry>, claimant: Option<&User>) {
        self.drain_connection(&entry, claimant).await;
        let control = entry.control.lock().await;
        {
            let state = entry.state.lock();
            if state.is_gone() || self.sessions.standing(&state, claimant) == Standing::Foreign {
                return;
            }
        }

        // The write that takes a parkable session offline already holds the session's last state.
        let mut last_write = None;
        if self.fence(&entry) {
            let is_parkable = entry.state.lock().is_parkable();
            let stored = self.leave(&entry, &Disconnect::LOST).await;
            if is_parkable {
                last_write = stored;
            }
        }

        let (epoch, will) = {
            let mut state = entry.state.lock();
            (state.epoch(), state.release())
        };
        let pending = self.wills.wind_up(&entry, will);
        drop(control);
        if let Some(pending) = pending {
            pending.wait().await;
        }

        if !entry.state.lock().is_persistent() {
            let _control = entry.control.lock().await;
            return self.remove_session(&entry, epoch).await;
        }
        if let Some(write) = last_write {
            write.cancelled().await;
            if entry.state.lock().is_offline_stored() {
                return;
            }
        }

        let client = &*entry.client_id;
        let last = |state: &mut SessionState| {
            let mut records = entry.intent_tombstones(&state.unfinished_pubrels());
            records.push(encode::session(client, state));
            records.push(encode::outbound(client, state));
            records
        };
        let written = self.writer.write_durable(&entry, epoch, last).await;
        entry.state.lock().note_stored(epoch, written.is_ok());
        if let Err(error) = written {
            tracing::debug!(%error, "failed to persist the state of a released session");
        }
    }
}

async fn reply(lifecycle: Weak<SessionLifecycle>, call: Incoming) -> Reply {
    let ReleaseRequest { client, user } =
        codec::decode(VERSION, &call.body).ok_or_else(malformed)?;
    let lifecycle = lifecycle.upgrade().ok_or_else(stopping)?;
    let response = lifecycle.answer_release(client, user.as_ref()).await;
    Ok(codec::encode(VERSION, &response))
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::Principal;
    use mainstem_broker_mapping::UserId;
    use mainstem_peers::golden::Golden;

    use super::*;

    #[test]
    fn a_response_is_only_the_version_unless_a_user_is_displaced() {
        let encode = |displaced| codec::encode(VERSION, &ReleaseResponse { displaced });
        assert_eq!(&encode(None)[..], b"\x01");

        let user = User {
            principal: Principal("ann".into()),
            id: None,
        };
        assert_eq!(&encode(Some(user))[..], b"\x01\x03ann\0");
    }

    #[test]
    fn golden_session_release() {
        let user = |id| User {
            principal: Principal("ann".into()),
            id,
        };
        let mut golden = Golden::default();
        for user in [None, Some(user(None)), Some(user(Some(UserId(5))))] {
            let body = codec::encode(
                VERSION,
                &ReleaseRequest {
                    client: "dev",
                    user,
                },
            );
            golden.pin_body("call", &body, |body| {
                let request = codec::decode::<ReleaseRequest<'_>>(VERSION, body);
                Ok(codec::encode(VERSION, &request.ok_or_else(String::new)?))
            });
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "session_release");
    }
}
