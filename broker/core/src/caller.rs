//! The identity of the client that sends a request.

use std::{fmt, net::SocketAddr, sync::Arc};

use crate::LoginRights;

const USER_PREFIX: &str = "User:";
const ANONYMOUS: &str = "User:ANONYMOUS";

/// A principal in Kafka's notation, `Type:name`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Principal(pub Arc<str>);

/// The protocol of a client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Kafka,
    /// MQTT, over any transport.
    Mqtt,
    /// Admin HTTP.
    Admin,
}

/// The client that sends a request. [`Core::rights`](crate::Core::rights) returns the client's
/// rights.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The authenticated identity of the connection.
    pub principal: Principal,
    pub protocol: Protocol,
    /// The peer's address.
    pub address: SocketAddr,
    /// Kafka's client id or MQTT's client identifier, as the client has sent it.
    pub client_id: Arc<str>,
    /// The rules and roles that came with the login. Code that acts for the caller later must keep
    /// these rights, because a rule may deny an operation that the ACLs allow.
    pub login_rights: Option<Arc<LoginRights>>,
    /// The id of the stored user that has logged in. The id distinguishes this user from a later
    /// user with the same name.
    pub user_id: Option<i64>,
}

// === impl Principal ===

impl Principal {
    /// The principal of an unauthenticated client, named as in Kafka.
    pub fn anonymous() -> Self {
        static SHARED: std::sync::LazyLock<Arc<str>> =
            std::sync::LazyLock::new(|| ANONYMOUS.into());
        Self(SHARED.clone())
    }

    /// The user with this name.
    pub fn user(name: &str) -> Self {
        Self(Arc::from(format!("{USER_PREFIX}{name}")))
    }

    /// Returns the name without the `User:` prefix.
    pub fn name(&self) -> &str {
        self.0.strip_prefix(USER_PREFIX).unwrap_or(&self.0)
    }

    /// Whether the principal is `User:ANONYMOUS`.
    pub fn is_anonymous(&self) -> bool {
        &*self.0 == ANONYMOUS
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

// === impl Protocol ===

impl Protocol {
    /// The protocol's name in metrics and in the audit log.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kafka => "kafka",
            Self::Mqtt => "mqtt",
            Self::Admin => "admin",
        }
    }
}

// === impl Caller ===

impl Caller {
    /// Creates an unauthenticated caller.
    pub fn anonymous(protocol: Protocol, address: SocketAddr, client_id: &str) -> Self {
        Self {
            principal: Principal::anonymous(),
            protocol,
            address,
            client_id: Arc::from(client_id),
            login_rights: None,
            user_id: None,
        }
    }

    /// Whether the login service has admitted this caller.
    pub fn is_of_service(&self) -> bool {
        self.login_rights
            .as_ref()
            .is_some_and(|rights| rights.is_of_service)
    }
}
