//! The metadata's record that a cluster has run with security.

use std::time::Duration;

use mainstem_broker_core::core::SecurityError;
use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_metadata::{Command, Metadata, ProposeError, Unavailability};

/// The pause between two attempts to record that security is on.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Compares `mainstem.security.enable` with the metadata, and records that security is on if the
/// key says so. A node calls this before registering as a broker, so no client is sent to a node
/// that will not start.
///
/// Recording waits without a timeout for a metadata leader. A gateway records nothing, and waits
/// until a broker has recorded the setting.
///
/// # Errors
/// The cluster has run with security and the key is not set; or the metadata has failed.
pub async fn reconcile_setting(
    env: &Env,
    config: &Config,
    metadata: &Metadata,
) -> Result<(), SecurityError> {
    let was_enabled = || metadata.image().security.was_enabled;
    if !config.security.enable {
        return if was_enabled() && !config.is_set("mainstem.security.enable") {
            Err(SecurityError::NotStated)
        } else {
            Ok(())
        };
    }

    let mut logged = None;
    while !was_enabled() {
        let needs = if config.cluster.roles.is_gateway() {
            "a broker with mainstem.security.enable=true"
        } else {
            match metadata.propose(Command::EnableSecurity).await {
                Ok(_) => break,
                Err(ProposeError::Unavailable(why)) if why != Unavailability::Closing => {
                    "a metadata leader"
                }
                Err(error) => return Err(SecurityError::Enable(error)),
            }
        };

        if logged.replace(needs) != Some(needs) {
            tracing::warn!(needs, "waiting to enable security");
        }
        env.sleep(RETRY_PAUSE).await;
    }

    Ok(())
}
