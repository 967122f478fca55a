//! Who asks.

use std::{fmt, net::SocketAddr, sync::Arc};

use crate::LoginRights;

const USER_PREFIX: &str = "User:";
const ANONYMOUS: &str = "User:ANONYMOUS";

/// A principal in Kafka's notation, `Type:name`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Principal(pub Arc<str>);

/// What a client speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// Kafka's protocol.
    Kafka,
    /// MQTT, over any transport.
    Mqtt,
    /// Admin HTTP.
    Admin,
}

/// Who asks. [`Core::rights`](crate::Core::rights) says what it may do.
#[derive(Debug, Clone)]
pub struct Caller {
    /// Who the connection has proved to be.
    pub principal: Principal,
    /// What it speaks.
    pub protocol: Protocol,
    /// The peer's address.
    pub address: SocketAddr,
    /// What the client calls itself: Kafka's client id or MQTT's client identifier.
    pub client_id: Arc<str>,
    /// The rules and roles that came with its login. Whatever acts for the caller later must keep them,
    /// because they may deny what the ACLs allow.
    pub login_rights: Option<Arc<LoginRights>>,
    /// The id of the stored user that has logged in, which tells it from a later user of its name.
    pub user_id: Option<i64>,
}

// === impl Principal ===

impl Principal {
    /// Who has proved nothing (Kafka's name for it).
    pub fn anonymous() -> Self {
        static SHARED: std::sync::LazyLock<Arc<str>> =
            std::sync::LazyLock::new(|| ANONYMOUS.into());
        Self(SHARED.clone())
    }

    /// The user with this name.
    pub fn user(name: &str) -> Self {
        Self(Arc::from(format!("{USER_PREFIX}{name}")))
    }

    /// The name without its type.
    pub fn name(&self) -> &str {
        self.0.strip_prefix(USER_PREFIX).unwrap_or(&self.0)
    }

    /// Whether it is `User:ANONYMOUS`.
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
    /// Its name in metrics and in the audit log.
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
    /// A caller who has proved nothing.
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

    /// Whether the login service has admitted it.
    pub fn is_of_service(&self) -> bool {
        (self.login_rights.as_ref()).is_some_and(|rights| rights.is_of_service)
    }
}
