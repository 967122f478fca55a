# Alert rules for Mainstem. docs/reference/alerts.md explains them, and alerts.test.yaml tests them.
# Each runbook_url names a page of the manual. That page shows how to point the links at another copy.
#
# A cluster is one `job`. Aggregations also keep `namespace`, which tells clusters apart on Kubernetes.
groups:
  - name: mainstem-cluster
    rules:
      - alert: MainstemNodeDown
        expr: up{job=~".*mainstem.*"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} does not answer scrapes."
          description: See "Node down" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#node-down

      - alert: MainstemNotScraped
        expr: absent(up{job=~".*mainstem.*"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus has no Mainstem target."
          description: See "Node down" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#node-down

      # Also covers a node that service discovery has dropped, or that only its peers cannot reach.
      - alert: MainstemBrokerFenced
        expr: max by (job, namespace) (mainstem_cluster_fenced_brokers) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.job }} has {{ $value }} fenced broker(s)."
          description: See "Node down" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#node-down

      # A node that returns and relapses keeps the alert firing.
      - alert: MainstemNodeSidelined
        expr: max by (job, namespace, node, reason, evidence) (max_over_time(mainstem_cluster_sidelined[5m])) == 1
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} of {{ $labels.job }} is sidelined: {{ $labels.evidence }}."
          description: See "Partial failures" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#partial-failures

      # Only the active controller counts unhealthy partitions, so the alerts below are silent without one.
      - alert: MainstemNoController
        expr: max by (job, namespace) (mainstem_controller_active) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.job }} has no active controller."
          description: See "No controller" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#no-controller

      - alert: MainstemLeaderlessPartitions
        expr: max by (job, namespace) (mainstem_cluster_leaderless_partitions) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partition(s) of {{ $labels.job }} have no leader."
          description: See "Leaderless partitions" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#leaderless-partitions

      - alert: MainstemUnderMinIsrPartitions
        expr: max by (job, namespace) (mainstem_cluster_under_min_isr_partitions) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partition(s) of {{ $labels.job }} reject acks=all, QoS 1 and QoS 2."
          description: See "Under-replicated partitions" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#under-replicated-partitions

      - alert: MainstemUnderReplicatedPartitions
        expr: max by (job, namespace) (mainstem_cluster_under_replicated_partitions) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partition(s) of {{ $labels.job }} are under-replicated."
          description: See "Under-replicated partitions" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#under-replicated-partitions

      - alert: MainstemClockSkew
        expr: mainstem_clock_skew_seconds != 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} s ahead of the cluster's time."
          description: See "Wrong clocks" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#wrong-clocks

      # A box that learns the time after its boot does so before the first scrape.
      - alert: MainstemClockStepped
        expr: |
          increase(mainstem_clock_steps_total[1h]) > 0
          or (mainstem_clock_steps_total > 0 unless mainstem_clock_steps_total offset 1h)
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} was stepped."
          description: See "Wrong clocks" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#wrong-clocks

  - name: mainstem-disk
    rules:
      # Under pressure the gauge flaps, as memory is freed and taken again.
      - alert: MainstemMemoryPressure
        expr: avg_over_time(mainstem_memory_pressure[5m]) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} slows its clients down for lack of memory: {{ $labels.kind }}."
          description: See "Memory pressure" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#memory-pressure

      - alert: MainstemDiskLow
        expr: mainstem_log_disk_available_bytes / mainstem_log_disk_size_bytes < 0.15
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free."
          description: See "Disk space" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#disk-space

      # A mostly empty disk is left out: it fills until retention begins to delete.
      - alert: MainstemDiskFillingUp
        expr: |
          mainstem_log_disk_available_bytes / mainstem_log_disk_size_bytes < 0.4
          and predict_linear(mainstem_log_disk_available_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "At the rate of the last hour, the disk of {{ $labels.instance }} is full within 4 hours."
          description: See "Disk space" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#disk-space

      # Around the limit the gauge flaps, as retention frees space and producers take it. A topic whose publishers wait
      # on a nearly full disk has a series of its own.
      - alert: MainstemDiskFull
        expr: max_over_time(mainstem_log_out_of_space[5m]) == 1
        labels:
          severity: critical
        annotations:
          summary: >-
            Node {{ $labels.instance }} rejects records
            {{ if $labels.topic }}for topic {{ $labels.topic }} because its disk is nearly full.
            Limit the topic with `mainstem topic alter {{ $labels.topic }} retention.bytes=SIZE`.
            {{- else }}because its disk is full.{{ end }}
          description: See "Full or slow disk" in Mainstem's docs/tasks/recovery.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/recovery.md#full-or-slow-disk

      - alert: MainstemDiskFault
        expr: max_over_time(mainstem_log_disk_fault[5m]) == 1
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} hands over its partitions because its disk is {{ $labels.fault }}."
          description: See "Disk faults" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#disk-faults

      - alert: MainstemEarlyDeletion
        expr: |
          increase(mainstem_log_disk_share_deleted_bytes_total[1h]) > 0
          or (mainstem_log_disk_share_deleted_bytes_total > 0 unless mainstem_log_disk_share_deleted_bytes_total offset 1h)
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} deletes records before their topic's retention."
          description: See "Early deletion" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#early-deletion

      - alert: MainstemShardFailed
        expr: mainstem_log_shard_failed > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} I/O shard(s) of {{ $labels.instance }} no longer acknowledge writes."
          description: See "Failed fsync" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#failed-fsync

      # The restart can come before the failure was scraped.
      - alert: MainstemDiskRestart
        expr: mainstem_process_disk_restarts > 0 and mainstem_uptime_seconds < 900
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has restarted itself after a disk failure."
          description: See "Failed fsync" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#failed-fsync

      # The wait gives repair the time to copy a segment from another replica.
      - alert: MainstemCorruptData
        expr: mainstem_log_damaged_segments + mainstem_partitions_failed > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has corrupt segments or failed partitions."
          description: See "Corrupt or missing files" in Mainstem's docs/reference/failures.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#corrupt-or-missing-files

      # The second term covers a violation before the node's first scrape.
      - alert: MainstemPositionViolation
        expr: |
          increase(mainstem_position_violations_total[1h]) > 0
          or (mainstem_position_violations_total > 0 and on (job, namespace, instance) mainstem_uptime_seconds < 3600)
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} has discarded a {{ $labels.owner }} position that failed a check."
          description: See "Position violations" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#position-violations

      # A node that recovers as it starts may count that before its first scrape, which `increase` would miss.
      - alert: MainstemUncleanRecovery
        expr: |
          increase(mainstem_cluster_lossy_seals_total[1h]) > 0
          or (mainstem_cluster_lossy_seals_total > 0 unless mainstem_cluster_lossy_seals_total offset 1h)
        labels:
          severity: critical
        annotations:
          summary: "Partitions continue behind a gap, and may have lost acknowledged records; see the log of {{ $labels.instance }}."
          description: See "Unclean recovery" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#unclean-recovery

  - name: mainstem-clients
    rules:
      # Comparing the lowest lag now with the highest before ignores a group that catches up, and the sawtooth
      # that periodic commits give a busy one.
      - alert: MainstemConsumerLag
        expr: |
          max by (job, namespace, group) (min_over_time(mainstem_consumer_group_lag_records[5m])) > 1000
          >= max by (job, namespace, group) (max_over_time(mainstem_consumer_group_lag_records[5m] offset 10m))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanize }} records behind and is not catching up."
          description: See "Consumer lag" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#consumer-lag

      - alert: MainstemTransactionTorn
        expr: time() - (mainstem_transaction_torn_timestamp_seconds > 0) < 3600
        labels:
          severity: critical
        annotations:
          summary: "A transaction of {{ $labels.transactional_id }} (producer {{ $labels.producer_id }}) may be committed without its records in {{ $labels.partition }}."
          description: See "Torn transactions" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#torn-transactions

      # The publisher asked for an expiry, the operator for `qos0_lag`, and `header` drops only a header.
      # The records of `maybe_missed` may all have been for other devices.
      - alert: MainstemMqttMessagesDropped
        expr: sum by (job, namespace, reason) (increase(mainstem_mqtt_dropped_total{reason!~"expired|header|maybe_missed|qos0_lag"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.job }} drops MQTT messages ({{ $labels.reason }})."
          description: See "Dropped messages" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#dropped-messages

      # Broken connections alone are no outage: devices reconnect, and TCP health checks count as `connection_lost`.
      # So a drop of the online devices starts the alert. Once it has fired, the count of lost devices keeps it firing.
      # The windows bridge the restart of a node.
      - alert: MainstemDevicesLost
        expr: >-
          max by (job, namespace) (max_over_time(mainstem_mqtt_lost_devices[5m]))
          >= clamp((
            sum by (job, namespace) (last_over_time(mainstem_mqtt_sessions{state="online"}[5m]))
            + max by (job, namespace) (max_over_time(mainstem_mqtt_lost_devices[5m]))
          ) / 10, 5, 5000)
          and on (job, namespace) max_over_time(ALERTS{alertname="MainstemDevicesLost", alertstate="firing"}[1h])
          or
          sum by (job, namespace) (mainstem_mqtt_sessions{state="online"} offset 15m)
          - sum by (job, namespace) (mainstem_mqtt_sessions{state="online"})
          >= clamp(sum by (job, namespace) (mainstem_mqtt_sessions{state="online"} offset 15m) / 10, 5, 5000)
          and sum by (job, namespace) (increase(mainstem_mqtt_disconnects_total{reason=~"connection_lost|keep_alive"}[15m])) >= 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} devices of {{ $labels.job }} have lost their connections, and are still away."
          description: See "Devices in trouble" in Mainstem's docs/tasks/devices.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/devices.md#devices-in-trouble

      - alert: MainstemClientIdTakeovers
        expr: >-
          sum by (job, namespace) (increase(mainstem_mqtt_disconnects_total{reason="taken_over"}[5m]))
          >= clamp(sum by (job, namespace) (mainstem_mqtt_sessions{state="online"}) / 10, 5, 5000)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Connections on {{ $labels.job }} take client ids from each other."
          description: See "Devices in trouble" in Mainstem's docs/tasks/devices.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/devices.md#devices-in-trouble

      - alert: MainstemInvalidMessages
        expr: sum by (job, namespace, action) (increase(mainstem_schema_invalid_messages_total[15m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages on {{ $labels.job }} do not fit their schema."
          description: See "Invalid messages" in Mainstem's docs/tasks/schemas.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/schemas.md#invalid-messages

      - alert: MainstemSparkplugMetricsSkipped
        expr: sum by (job, namespace, reason) (increase(mainstem_mqtt_sparkplug_skipped_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "The topic of Sparkplug metrics on {{ $labels.job }} lacks some values ({{ $labels.reason }})."
          description: See "When metrics are missing" in Mainstem's docs/tasks/sparkplug.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/sparkplug.md#when-metrics-are-missing

      - alert: MainstemPrefixReachesDevices
        expr: sum by (job, namespace) (increase(mainstem_schema_prefixed_records_total[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Devices on {{ $labels.job }} get records with a registry's prefix. Add the producer's version with mainstem schema set --subject."
          description: See "Prefixes at devices" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#prefixes-at-devices

  - name: mainstem-security
    rules:
      - alert: MainstemFailedLogins
        expr: 60 * sum by (job, namespace, protocol) (rate(mainstem_logins_total{result="failed"}[5m])) > 10
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} {{ $labels.protocol }} logins a minute fail on {{ $labels.job }}."
          description: See "Failed logins" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#failed-logins

      # The counter appears with the first denial, which `increase` would miss.
      - alert: MainstemWritesDenied
        expr: |
          sum by (job, namespace, protocol) (
            increase(mainstem_denied_total{operation="write", protocol!="admin"}[15m]) > 0
            or (mainstem_denied_total{operation="write", protocol!="admin"} > 0 unless mainstem_denied_total offset 15m)
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The ACLs of {{ $labels.job }} deny writes of {{ $labels.protocol }} clients."
          description: See "Denied writes" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#denied-writes

      - alert: MainstemLoginServiceFailing
        expr: >-
          sum by (job, namespace, instance) (rate(mainstem_auth_http_requests_total{result=~"error|timeout"}[5m]))
          / sum by (job, namespace, instance) (rate(mainstem_auth_http_requests_total[5m])) > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls from {{ $labels.instance }} to the login service fail."
          description: See "When the service fails" in Mainstem's docs/tasks/login-service.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/login-service.md#when-the-service-fails

      - alert: MainstemOutOfOpenFiles
        expr: sum without (listener) (increase(mainstem_connections_out_of_files_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} turns connections away at its limit of open files."
          description: See "Open files" in Mainstem's docs/reference/overload.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/overload.md#open-files

      - alert: MainstemCrlOrTrustFileRejected
        expr: mainstem_tls_file_rejected == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has rejected its CRL, truststore or PSK file, and may admit revoked clients."
          description: See "Rejected TLS files" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#rejected-tls-files

      # The metadata leader reports the series. The window bridges a change of that leader.
      - alert: MainstemNodesDiffer
        expr: max by (job, namespace, node, setting) (max_over_time(mainstem_cluster_setting_differs[2m])) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.node }} of {{ $labels.job }} differs from other nodes in {{ $labels.setting }}."
          description: See "Nodes that differ" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#nodes-that-differ

      # The window bridges the time in which a device is offline.
      - alert: MainstemClientCertificatesExpiring
        expr: max by (job, namespace) (max_over_time(mainstem_certificate_expiring_connections[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Certificates of clients of {{ $labels.job }} expire within 30 days."
          description: See "Finding what expires next" in Mainstem's docs/tasks/certificates.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/certificates.md#finding-what-expires-next

      - alert: MainstemCertificateExpiring
        expr: mainstem_certificate_expiry_seconds < 30 * 86400 >= 7 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days."
          description: See "Renewing node certificates" in Mainstem's docs/tasks/certificates.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/certificates.md#renewing-node-certificates

      - alert: MainstemCertificateExpiryImminent
        expr: mainstem_certificate_expiry_seconds < 7 * 86400
        labels:
          severity: critical
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 7 days, or has expired."
          description: See "Renewing node certificates" in Mainstem's docs/tasks/certificates.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/certificates.md#renewing-node-certificates

  - name: mainstem-tiering
    rules:
      - alert: MainstemTierDown
        expr: mainstem_tier_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} cannot use the object store."
          description: See "Faults" in Mainstem's docs/reference/tiering.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/tiering.md#faults

      # Relative to the uploads, because the normal backlog grows with the throughput and the number of partitions.
      - alert: MainstemTierBacklog
        expr: |
          sum by (job, namespace) (mainstem_tier_pending_bytes)
          > sum by (job, namespace) (increase(mainstem_tier_uploaded_bytes_total[30m]))
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B of {{ $labels.job }} wait for the object store."
          description: See "Tier backlog" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#tier-backlog

      - alert: MainstemTierAhead
        expr: sum by (job, namespace) (mainstem_tier_partitions_ahead) > 0
        labels:
          severity: critical
        annotations:
          summary: "The object store of {{ $labels.job }} is ahead of its metadata."
          description: See "Faults" in Mainstem's docs/reference/tiering.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/tiering.md#faults

      - alert: MainstemBackupFailing
        expr: mainstem_backup_failing == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The scheduled backups of {{ $labels.job }} fail."
          description: See "Scheduled backups" in Mainstem's docs/tasks/backups.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/backups.md#scheduled-backups

      - alert: MainstemBackupOverdue
        expr: mainstem_backup_age_seconds > 2 * mainstem_backup_interval_seconds
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The scheduled backup of {{ $labels.job }} is overdue."
          description: See "Scheduled backups" in Mainstem's docs/tasks/backups.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/tasks/backups.md#scheduled-backups

      - alert: MainstemTierDamaged
        expr: sum by (job, namespace) (increase(mainstem_tier_damaged_total[1h])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Cluster {{ $labels.job }} found a corrupt or missing object in its store."
          description: See "Verify" in Mainstem's docs/reference/tiering.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/tiering.md#verify

  # By link, because a link moves between nodes.
  - name: mainstem-links
    rules:
      - alert: MainstemLinkDown
        expr: max by (job, namespace, link) (mainstem_link_up + mainstem_link_paused) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} of {{ $labels.job }} is disconnected or blocked."
          description: See "Links" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links

      # The gauge is 1 only after 60 s without progress, so the rule does not wait again.
      - alert: MainstemLinkStalled
        expr: max by (job, namespace, link) (mainstem_link_stalled) > 0
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} of {{ $labels.job }} has records and makes no progress."
          description: See "Links" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links

      - alert: MainstemLinkSetAside
        expr: max by (job, namespace, link) (mainstem_link_set_aside_records) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} of {{ $labels.job }} has set rejected records aside."
          description: See "Links" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links

      - alert: MainstemLinkLag
        expr: max by (job, namespace, link) (mainstem_link_lag_seconds) > 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} of {{ $labels.job }} is over an hour behind."
          description: See "Links" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links

      # A link can skip records as it starts at a node, before the first scrape of its counter.
      - alert: MainstemLinkSkipped
        expr: |
          sum by (job, namespace, link, reason) (
            increase(mainstem_link_skipped_total{reason!~"expired|operator|max_age|not_connected|maybe_missed"}[1h]) > 0
            or (mainstem_link_skipped_total{reason!~"expired|operator|max_age|not_connected|maybe_missed"} > 0 unless mainstem_link_skipped_total offset 1h)
          )
        labels:
          severity: critical
        annotations:
          summary: "Link {{ $labels.link }} of {{ $labels.job }} has skipped records: {{ $labels.reason }}."
          description: See "Links" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links

      # A site is silent only after 45 s and behind after 5 minutes, so the rule does not wait again.
      # One that has been silent for over 7 days has the state `dormant`.
      - alert: MainstemLinkSites
        expr: sum by (job, namespace, state) (mainstem_link_sites{state=~"silent|stuck|behind"}) > 0
        labels:
          severity: warning
        annotations:
          summary: "Sites of {{ $labels.job }} that are {{ $labels.state }}: {{ $value }}."
          description: See "Sites" in Mainstem's docs/reference/alerts.md.
          runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#sites
