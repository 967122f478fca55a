//! Puts the labels of disconnects and failed logins into words.

/// Explains a `reason` label of `mainstem_mqtt_disconnects_total`.
pub(super) fn of_disconnect(reason: &str) -> String {
    let text = match reason {
        "client" | "client_with_will" => "the client disconnected",
        "connection_lost" => "the connection closed without a DISCONNECT",
        "keep_alive" => "the device was silent for longer than its keep alive allows",
        "write_stall" => "the client stopped reading",
        "taken_over" => "another connection took the client id",
        "kicked" => "an operator kicked the client",
        "user_removed" => "its user was removed",
        "password_changed" => "its password was changed",
        "banned" => "the client was banned",
        "certificate_revoked" => "its certificate was revoked",
        "token_expired" => "its token expired",
        "shutdown" => "its node stopped",
        "moved" => "its node was drained",
        "rebalanced" => "an operator rebalanced the clients of the nodes",
        "cut_off" => "its node lost contact with the cluster",
        "node_lost" => "its node failed",
        "slow_consumer" => "the client was too far behind",
        "not_authorized" => "the ACLs denied one of its packets",
        "payload_format" => "one of its payloads was invalid",
        "packet_too_large" => "the client sent a packet that is too large",
        "unavailable" => "message storage was unavailable",
        other => return format!("the broker closed the connection ({other})"),
    };
    text.to_owned()
}

/// Explains the audit log's label of a failed login. Any other reason is returned unchanged.
pub(super) fn of_rejection(reason: &str) -> &str {
    match reason {
        "bad_password" => "the password is wrong",
        "unknown_user" | "user_removed" => "there is no such user",
        "no_credentials" => "the client sent no user name or password",
        "bad_name" => "the user name is missing or illegal",
        "client_id" => "the client id does not match mqtt.client.id.pattern",
        "client_id_override" => "the user name contains the separator of mqtt.client.id.override",
        "banned" => "the client is banned",
        "certificate_revoked" => "the certificate is revoked",
        "certificate_mismatch" => "the certificate names another user",
        "expired" => "the token has expired",
        "not_yet_valid" => "the token is not valid yet",
        "bad_signature" | "unknown_key" => "the token is not signed by a known key",
        "denied_by_service" => "the login service denied the login",
        "service_failed" | "service_slow" => "the login service failed",
        "queue_full" => "too many logins were waiting",
        "abandoned" => "the client left before its password was checked",
        other => other,
    }
}
