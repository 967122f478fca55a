//! The names of the options of Mosquitto 1.6 to 2.1.

/// The options of a bridge.
const OF_BRIDGES: &str = "\
    address addresses bridge_alpn bridge_attempt_unsubscribe bridge_bind_address bridge_cafile \
    bridge_capath bridge_certfile bridge_ciphers bridge_ciphers_tls1.3 bridge_identity \
    bridge_insecure bridge_keyfile bridge_max_packet_size bridge_max_topic_alias \
    bridge_outgoing_retain bridge_protocol_version bridge_psk bridge_receive_maximum \
    bridge_reload_type bridge_require_ocsp bridge_session_expiry_interval bridge_tcp_keepalive \
    bridge_tcp_user_timeout bridge_tls_use_os_certs bridge_tls_version cleansession clientid \
    connection idle_timeout keepalive_interval local_cleansession local_clientid local_password \
    local_username notification_topic notifications notifications_local_only password \
    remote_clientid remote_password remote_username restart_timeout round_robin start_type \
    threshold topic try_private username";

/// The options that are carried over only if a listener uses the option.
const OF_LISTENERS: &str = "\
    cafile certfile ciphers crlfile enable_proxy_protocol keyfile max_connections mount_point \
    protocol psk_file psk_hint require_certificate socket_domain use_identity_as_username \
    use_subject_as_username";

/// All remaining options, except plugin options.
const OTHERS: &str = "\
    accept_protocol_versions acl_file allow_anonymous allow_duplicate_messages \
    allow_zero_length_clientid auth_plugin auth_plugin_deny_special_chars auto_id_prefix \
    autosave_interval autosave_on_changes bind_address bind_interface capath check_retain_source \
    ciphers_tls1.3 clientid_prefixes connection_messages dhparamfile \
    disable_client_cert_date_checks enable_control_api ffdc_output global_max_clients \
    global_max_connections global_plugin http_dir include_dir listener listener_allow_anonymous \
    listener_auto_id_prefix log_dest log_facility log_timestamp log_timestamp_format log_type \
    max_inflight_bytes max_inflight_messages max_keepalive max_log_entries max_packet_size \
    max_qos max_queued_bytes max_queued_messages max_topic_alias max_topic_alias_broker \
    maximum_qos memory_limit message_size_limit packet_buffer_size password_file \
    per_listener_settings persistence persistence_file persistence_location \
    persistent_client_expiration pid_file plugin plugin_load plugin_use port \
    proxy_protocol_v2_require_tls queue_qos0_messages retain_available retain_expiry_interval \
    retained_persistence retry_interval set_tcp_nodelay store_clean_interval sys_interval \
    tls_engine tls_engine_kpass_sha1 tls_keyform tls_version trace_level trace_output \
    upgrade_outgoing_qos use_username_as_clientid user websockets_headers_size \
    websockets_log_level websockets_origin";

/// Returns the report's text for an option that is not carried over, or `None` if Mosquitto has no
/// such option.
pub(super) fn why_unused(name: &str) -> Option<&'static str> {
    let is_in = |names: &str| names.split(' ').any(|known| known == name);
    if is_in(OF_BRIDGES) {
        Some("its bridge is left out, or a link has no such option")
    } else if is_in(OF_LISTENERS) {
        Some("its listener is left out, or does not use it")
    } else {
        let is_of_plugin = name.starts_with("plugin_opt_") || name.starts_with("auth_opt_");
        (is_of_plugin || is_in(OTHERS)).then_some("Mainstem has no such setting")
    }
}
