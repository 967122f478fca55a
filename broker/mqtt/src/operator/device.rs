//! The operator's view of one client id: the session, the last disconnect and the backlog.

use mainstem_admin_types::{common::Error, mqtt::Device};
use mainstem_broker_core::{Caller, query::fanout::Answers};
use mainstem_env::BoxFuture;

use super::{
    MqttAdmin,
    backlog::{BacklogCounter, Purpose},
    check_client_id,
    rpc::{Answer, Request},
    sessions::{Scope, SessionAdmin},
};

/// Returns the session, backlog and last disconnect that this node has for an MQTT client id, or
/// `None` if the node has neither a session nor a disconnect.
pub(super) async fn here(sessions: &SessionAdmin, client_id: &str) -> Option<Device> {
    let mut device = Device::default();
    if let Some(view) = sessions.view(client_id, Scope::All) {
        let mut counter = BacklogCounter::new(sessions, Purpose::Device);
        device.backlog = Some(counter.backlog(&view.entry).await);
        device.shared = super::shared::of_session(&view.entry);
        (device.session, device.counters) = (Some(view.session()), view.counters());
        let now = sessions.core.env.now();
        device.window = view.entry.state.lock().inbox().window_at(now);
        let caller = view.entry.state.lock().caller().clone();
        device.login_rights = caller
            .login_rights
            .as_deref()
            .filter(|rights| rights.has_any())
            .map(Into::into);
        device.by_service = caller.is_of_service();
    }
    device.last_disconnect = sessions.last_disconnect(client_id);
    device.last_published_ms = sessions
        .activity(client_id)
        .and_then(|activity| activity.last_published_ms);
    (device.session.is_some() || device.last_disconnect.is_some()).then_some(device)
}

impl MqttAdmin {
    /// Returns the combined knowledge of all nodes about a client id.
    ///
    /// # Errors
    /// [`Error::NotFound`], or [`Error::Unavailable`] if a node that may know the client does not
    /// answer.
    pub fn device<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<Device, Error>> {
        Box::pin(async move {
            check_client_id(client_id)?;
            let answers = self.ask_all(Request::Device(client_id.to_owned())).await;
            let mut found: Answers<Device> = answers.of(|answer| match answer {
                Answer::Device(device) => Some(*device),
                _ => None,
            });

            let last_disconnect = found
                .answered
                .iter_mut()
                .filter_map(|(_, part)| part.last_disconnect.take())
                .max_by_key(|disconnect| disconnect.at_ms);
            let last_published_ms = found
                .answered
                .iter()
                .filter_map(|(_, part)| part.last_published_ms)
                .max();

            // While a session moves, two nodes have it. Prefer the node at which the session is
            // online.
            let rank = |part: &Device| {
                part.session
                    .as_ref()
                    .map_or(2, |session| u8::from(!session.online))
            };
            found.answered.sort_by_key(|(_, part)| rank(part));
            let unreachable = found.unreachable.clone();
            let (_, mut device) =
                found.first("no session or recent connection has this client id")?;
            (device.last_disconnect, device.unreachable) = (last_disconnect, unreachable);
            device.last_published_ms = last_published_ms;

            if let Some(session) = &mut device.session {
                self.sight(caller).hide_will(session);
            }
            self.measure_shared_of(caller, &mut device).await;
            if let (Some(rules), Some(backlog)) = (&self.0.rules, &mut device.backlog) {
                let rights = rules.compile(caller);
                backlog.oldest.retain(|waiting| {
                    rights.may_read_any_key(&waiting.topic, Some(&waiting.kafka_topic))
                });
            }

            Ok(device)
        })
    }
}
