//! Authentication and authorization, with one set of users and rules for Kafka, MQTT and admin
//! HTTP.
//!
//! ```text
//! credentials ─► Authenticator ─► Login ─► Admission ─► Caller ─► Authorizer ─► allowed or denied
//!                     │                     │    │                    │
//!                   Users ◄─────────────────┘   Bans                 ACLs      Quotas
//!             (__mainstem_users)                 └──── metadata ──────┴──────────┘
//! ```
//!
//! - [`Authenticator`] turns a password, a SCRAM exchange, a token or a certificate into a [`Login`].
//! - [`Admission`] admits a login unless it is banned or [`Revocations`] name its certificate, and
//!   revokes live connections.
//! - [`Authorizer`] decides by the ACLs. [`MqttRights`] are the compiled rules of one MQTT session.
//! - [`Quotas`] slow clients down, and also work without security.
//! - [`Audit`] records failed logins, denials and changes.
//!
//! The decisions are pure functions of stored state and the time. Each part has a thin task that
//! follows the stored state, and reaches the outside only through `Env`.
//!
//! The methods that change ACLs, users, bans or revocations check that their
//! [`Caller`](mainstem_broker_core::Caller) may Alter the cluster. The Kafka handler or the admin HTTP
//! route checks the right to the cluster for the rest:
//! - [`Users::alter_scram`], once for a request, which may remove the caller's own user;
//! - changes of [`Quotas`], which need AlterConfigs over Kafka and Alter over HTTP;
//! - every listing.

mod admission;
mod audit;
mod authenticate;
mod authorize;
mod bans;
mod enable;
mod quotas;
mod revocations;
mod super_users;
mod users;

use std::sync::Arc;

pub use mainstem_broker_core::SecurityError;
use mainstem_broker_core::{BrokerError, Core};
pub use mainstem_broker_mapping::{UserId, filter::is_safe_value as fills_placeholder};
use mainstem_env::BoxFuture;
pub use mainstem_metadata::security::{
    Acl, BanTarget, EntityName, Operation, PatternType, Permission, QuotaChange, QuotaEntity,
    QuotaKey, ResourceType,
};

use self::super_users::check_may_change;
pub use self::{
    admission::{Admission, Admitted, PasswordAge, Revocation},
    audit::{AUDIT_TARGET, Audit, rfc3339},
    authenticate::{
        ANSWER_BYTES_MAX, Authenticator, CertificateNames, HttpsGet, HttpsPost, Login, LoginError,
        LoginSecrets, LoginTest, SaslExchange, SaslStep, comparison_tag, fuzz,
    },
    authorize::{
        ACL_NAME_BYTES_MAX, ACL_PRINCIPAL_BYTES_MAX, AclFilter, Authorizer, CLUSTER_NAME,
        CheckTarget, Decision, FILTER_LEVELS_MAX, FILTER_PREFIX, METRICS_NAME, MqttRights,
        PatternFilter, PublishKind, Resource, Subject, is_protected_topic,
    },
    bans::{Ban, Bans},
    enable::reconcile_setting,
    quotas::{Meter, Quotas, Rate, TooManyConnections},
    revocations::{CertifiedName, Revocations, is_certificate_revoked},
    users::{
        ImportedUser, NewPassword, PasswordId, PlannedUser, Provisioned, Revision, Roles,
        ScramChange, ScramMechanism, USER_NAME_BYTES_MAX, USERS_TOPIC, UserInfo, Users,
        generate_password,
    },
};

/// The rejection of a change of users, ACLs, quotas or bans, as Kafka's error code and a message.
pub type AdminError = mainstem_broker_core::TopicError;

/// Authentication and authorization on one node. Cheap to clone.
#[derive(Clone)]
pub struct Security(Arc<Parts>);

struct Parts {
    audit: Audit,
    users: Users,
    bans: Bans,
    revocations: Revocations,
    authenticator: Authenticator,
    authorizer: Authorizer,
    admission: Admission,
}

// === impl Security ===

impl Security {
    /// Starts all parts, and returns once the users are loaded. Returns `None` without `secrets`,
    /// which means that security is off.
    pub fn start(
        core: &Arc<Core>,
        secrets: Option<LoginSecrets>,
    ) -> BoxFuture<'_, Result<Option<Self>, BrokerError>> {
        Box::pin(async move {
            let Some(secrets) = secrets else {
                users::stand_by(core);
                return Ok(None);
            };
            let audit = Audit::start(core)?;
            let users = Users::start(core, &audit).await?;
            let bans = Bans::new(core, &audit);
            Ok(Some(Self(Arc::new(Parts {
                authenticator: Authenticator::start(core, secrets, &users, &audit)?,
                authorizer: Authorizer::start(core, &users, &audit),
                admission: Admission::start(core, &users, &bans, &audit),
                revocations: Revocations::new(core, &audit),
                audit,
                users,
                bans,
            }))))
        })
    }

    /// Checks credentials.
    pub fn authenticator(&self) -> &Authenticator {
        &self.0.authenticator
    }

    /// Admits and revokes connections.
    pub fn admission(&self) -> &Admission {
        &self.0.admission
    }

    /// Makes decisions by the ACLs, and changes the ACLs.
    pub fn authorizer(&self) -> &Authorizer {
        &self.0.authorizer
    }

    /// The stored users.
    pub fn users(&self) -> &Users {
        &self.0.users
    }

    /// The bans.
    pub fn bans(&self) -> &Bans {
        &self.0.bans
    }

    /// The revocations of client certificates.
    pub fn revocations(&self) -> &Revocations {
        &self.0.revocations
    }

    /// The audit log.
    pub fn audit(&self) -> &Audit {
        &self.0.audit
    }
}
