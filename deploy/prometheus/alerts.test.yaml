# Each alert fires on a fault, and is quiet on healthy series. Run: promtool test rules alerts.test.yaml
#
# A series has one sample a minute: `0x4` is five zeros, and `0+10x4` counts from 0 to 40.
rule_files:
  - alerts.yaml
evaluation_interval: 1m

tests:
  - name: A restart is quiet, and so are other nodes and other jobs
    interval: 1m
    input_series:
      - series: up{job="mainstem", instance="a"}
        values: 1 0 1 1 1 0x5
      - series: up{job="mainstem", instance="b"}
        values: 1x10
      - series: up{job="other", instance="c"}
        values: 0x10
    alert_rule_test:
      - {eval_time: 2m, alertname: MainstemNodeDown, exp_alerts: []}
      - {eval_time: 6m, alertname: MainstemNodeDown, exp_alerts: []}
      - eval_time: 8m
        alertname: MainstemNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a does not answer scrapes.
              description: See "Node down" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#node-down

  - name: Service discovery loses every target
    interval: 1m
    input_series:
      - series: up{job="mainstem", instance="a"}
        values: 1x9 stale
      - series: up{job="other", instance="c"}
        values: 1x20
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemNotScraped, exp_alerts: []}
      - eval_time: 16m
        alertname: MainstemNotScraped
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Prometheus has no Mainstem target.
              description: See "Node down" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#node-down

  - name: A broker stays fenced
    interval: 1m
    input_series:
      - series: mainstem_cluster_fenced_brokers{job="mainstem", instance="a"}
        values: 0x9 1x10
      - series: mainstem_cluster_fenced_brokers{job="mainstem", instance="b"}
        values: 0x20
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemBrokerFenced, exp_alerts: []}
      - {eval_time: 12m, alertname: MainstemBrokerFenced, exp_alerts: []}
      - eval_time: 16m
        alertname: MainstemBrokerFenced
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: Cluster mainstem has 1 fenced broker(s).
              description: See "Node down" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#node-down

  - name: A node is sidelined for a minute
    interval: 1m
    input_series:
      - series: mainstem_cluster_sidelined{job="mainstem", instance="a", node="2"}
        values: 0x4 stale 0x10
      - series: mainstem_cluster_sidelined{job="mainstem", instance="a", node="2", reason="cut", evidence="work is stuck between it and node 3"}
        values: _x5 1 stale
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemNodeSidelined, exp_alerts: []}
      - eval_time: 7m
        alertname: MainstemNodeSidelined
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, node: "2", reason: cut, evidence: work is stuck between it and node 3}
            exp_annotations:
              summary: "Node 2 of mainstem is sidelined: work is stuck between it and node 3."
              description: See "Partial failures" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#partial-failures
      - {eval_time: 14m, alertname: MainstemNodeSidelined, exp_alerts: []}

  - name: The controller moves to another node, and then there is none
    interval: 1m
    input_series:
      - series: mainstem_controller_active{job="mainstem", instance="a"}
        values: 1x2 0x10
      - series: mainstem_controller_active{job="mainstem", instance="b"}
        values: 0x2 1x4 0x5
    alert_rule_test:
      - {eval_time: 2m, alertname: MainstemNoController, exp_alerts: []}
      - {eval_time: 7m, alertname: MainstemNoController, exp_alerts: []}
      - eval_time: 10m
        alertname: MainstemNoController
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem}
            exp_annotations:
              summary: Cluster mainstem has no active controller.
              description: See "No controller" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#no-controller

  - name: A fail-over is quiet, and one that does not end fires
    interval: 1m
    input_series:
      - series: mainstem_cluster_leaderless_partitions{job="mainstem", instance="a"}
        values: 0 4 0 0 2x5
      - series: mainstem_cluster_leaderless_partitions{job="mainstem", instance="b"}
        values: 0x9
    alert_rule_test:
      - {eval_time: 1m, alertname: MainstemLeaderlessPartitions, exp_alerts: []}
      - {eval_time: 3m, alertname: MainstemLeaderlessPartitions, exp_alerts: []}
      - eval_time: 6m
        alertname: MainstemLeaderlessPartitions
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem}
            exp_annotations:
              summary: 2 partition(s) of mainstem have no leader.
              description: See "Leaderless partitions" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#leaderless-partitions

  - name: A short dip is quiet, and a lasting one fires
    interval: 1m
    input_series:
      - series: mainstem_cluster_under_min_isr_partitions{job="mainstem", instance="a"}
        values: 0 4 0 0 2x5
      - series: mainstem_cluster_under_min_isr_partitions{job="mainstem", instance="b"}
        values: 0x9
    alert_rule_test:
      - {eval_time: 1m, alertname: MainstemUnderMinIsrPartitions, exp_alerts: []}
      - {eval_time: 3m, alertname: MainstemUnderMinIsrPartitions, exp_alerts: []}
      - eval_time: 6m
        alertname: MainstemUnderMinIsrPartitions
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem}
            exp_annotations:
              summary: 2 partition(s) of mainstem reject acks=all, QoS 1 and QoS 2.
              description: See "Under-replicated partitions" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#under-replicated-partitions

  - name: A change of controller does not restart the wait
    interval: 1m
    input_series:
      - series: mainstem_cluster_under_replicated_partitions{job="mainstem", instance="a"}
        values: 0x11 3x5 0x10
      - series: mainstem_cluster_under_replicated_partitions{job="mainstem", instance="b"}
        values: 0x17 3x10
    alert_rule_test:
      - {eval_time: 11m, alertname: MainstemUnderReplicatedPartitions, exp_alerts: []}
      - {eval_time: 20m, alertname: MainstemUnderReplicatedPartitions, exp_alerts: []}
      - eval_time: 23m
        alertname: MainstemUnderReplicatedPartitions
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: 3 partition(s) of mainstem are under-replicated.
              description: See "Under-replicated partitions" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#under-replicated-partitions

  - name: Free space falls from 20% to 10%
    interval: 1m
    input_series:
      - series: mainstem_log_disk_available_bytes{job="mainstem", instance="a"}
        values: 200x9 100x10
      - series: mainstem_log_disk_size_bytes{job="mainstem", instance="a"}
        values: 1000x20
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemDiskLow, exp_alerts: []}
      - eval_time: 16m
        alertname: MainstemDiskLow
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: The disk of a has 10% free.
              description: See "Disk space" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#disk-space

  - name: A clock is wrong for a moment, then for long, and then all clocks are stepped
    interval: 1m
    input_series:
      - series: mainstem_clock_skew_seconds{job="mainstem", instance="a"}
        values: 0 -90 0 0 -90x5 0x70
      - series: mainstem_clock_steps_total{job="mainstem", instance="a"}
        values: 0x9 1x70
    alert_rule_test:
      - {eval_time: 3m, alertname: MainstemClockSkew, exp_alerts: []}
      - {eval_time: 9m, alertname: MainstemClockStepped, exp_alerts: []}
      - eval_time: 8m
        alertname: MainstemClockSkew
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: The clock of a is -90 s ahead of the cluster's time.
              description: See "Wrong clocks" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#wrong-clocks
      - eval_time: 11m
        alertname: MainstemClockStepped
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: The clock of a was stepped.
              description: See "Wrong clocks" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#wrong-clocks
      - {eval_time: 75m, alertname: MainstemClockStepped, exp_alerts: []}

  - name: The disk share deletes once
    interval: 1m
    input_series:
      - series: mainstem_log_disk_share_deleted_bytes_total{job="mainstem", instance="a"}
        values: 0x9 4096x70
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemEarlyDeletion, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemEarlyDeletion
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a deletes records before their topic's retention.
              description: See "Early deletion" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#early-deletion
      - {eval_time: 75m, alertname: MainstemEarlyDeletion, exp_alerts: []}

  - name: An early deletion before the first scrape fires
    interval: 1m
    input_series:
      - series: mainstem_log_disk_share_deleted_bytes_total{job="mainstem", instance="a"}
        values: 4096x70
    alert_rule_test:
      - eval_time: 1m
        alertname: MainstemEarlyDeletion
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a deletes records before their topic's retention.
              description: See "Early deletion" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#early-deletion
      - {eval_time: 65m, alertname: MainstemEarlyDeletion, exp_alerts: []}

  - name: Only a fills fast with little left; b is steady, and c is mostly empty
    interval: 1m
    input_series:
      - series: mainstem_log_disk_available_bytes{job="mainstem", instance="a"}
        values: 390x59 390-4x60
      - series: mainstem_log_disk_size_bytes{job="mainstem", instance="a"}
        values: 1000x120
      - series: mainstem_log_disk_available_bytes{job="mainstem", instance="b"}
        values: 200x120
      - series: mainstem_log_disk_size_bytes{job="mainstem", instance="b"}
        values: 1000x120
      - series: mainstem_log_disk_available_bytes{job="mainstem", instance="c"}
        values: 1000x59 1000-8x60
      - series: mainstem_log_disk_size_bytes{job="mainstem", instance="c"}
        values: 1000x120
    alert_rule_test:
      - {eval_time: 59m, alertname: MainstemDiskFillingUp, exp_alerts: []}
      - eval_time: 110m
        alertname: MainstemDiskFillingUp
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: At the rate of the last hour, the disk of a is full within 4 hours.
              description: See "Disk space" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#disk-space

  - name: The alert holds while the gauge flaps, and ends afterwards
    interval: 1m
    input_series:
      - series: mainstem_log_out_of_space{job="mainstem", instance="a"}
        values: 0x4 1 0 1 0x10
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemDiskFull, exp_alerts: []}
      - eval_time: 6m
        alertname: MainstemDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a rejects records because its disk is full.
              description: See "Full or slow disk" in Mainstem's docs/tasks/recovery.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/recovery.md#full-or-slow-disk
      - {eval_time: 14m, alertname: MainstemDiskFull, exp_alerts: []}

  - name: The publishers of one topic wait on a nearly full disk
    interval: 1m
    input_series:
      - series: mainstem_log_out_of_space{job="mainstem", instance="a"}
        values: 0x20
      - series: mainstem_log_out_of_space{job="mainstem", instance="a", topic="camera"}
        values: _x5 1 1 1
    alert_rule_test:
      - eval_time: 6m
        alertname: MainstemDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a, topic: camera}
            exp_annotations:
              summary: >-
                Node a rejects records for topic camera because its disk is nearly full.
                Limit the topic with `mainstem topic alter camera retention.bytes=SIZE`.
              description: See "Full or slow disk" in Mainstem's docs/tasks/recovery.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/recovery.md#full-or-slow-disk
      - {eval_time: 14m, alertname: MainstemDiskFull, exp_alerts: []}

  - name: A disk stalls for a minute
    interval: 1m
    input_series:
      - series: mainstem_log_disk_fault{job="mainstem", instance="a", fault="stalled"}
        values: 0x4 1 0x10
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemDiskFault, exp_alerts: []}
      - eval_time: 6m
        alertname: MainstemDiskFault
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a, fault: stalled}
            exp_annotations:
              summary: Node a hands over its partitions because its disk is stalled.
              description: See "Disk faults" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#disk-faults
      - {eval_time: 14m, alertname: MainstemDiskFault, exp_alerts: []}

  - name: An fsync fails
    interval: 1m
    input_series:
      - series: mainstem_log_shard_failed{job="mainstem", instance="a"}
        values: 0x4 1x4
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemShardFailed, exp_alerts: []}
      - eval_time: 5m
        alertname: MainstemShardFailed
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: 1 I/O shard(s) of a no longer acknowledge writes.
              description: See "Failed fsync" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#failed-fsync

  - name: A node restarts itself after a disk failure
    interval: 1m
    input_series:
      - series: mainstem_process_disk_restarts{job="mainstem", instance="a"}
        values: 0x4 1x20
      - series: mainstem_uptime_seconds{job="mainstem", instance="a"}
        values: 0+60x4 0+60x20
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemDiskRestart, exp_alerts: []}
      - eval_time: 5m
        alertname: MainstemDiskRestart
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a has restarted itself after a disk failure.
              description: See "Failed fsync" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#failed-fsync
      - {eval_time: 21m, alertname: MainstemDiskRestart, exp_alerts: []}

  - name: A repaired segment is quiet, and one that stays corrupt fires
    interval: 1m
    input_series:
      - series: mainstem_log_damaged_segments{job="mainstem", instance="a"}
        values: 0 1 1 0x6 1x10
      - series: mainstem_partitions_failed{job="mainstem", instance="a"}
        values: 0x20
    alert_rule_test:
      - {eval_time: 2m, alertname: MainstemCorruptData, exp_alerts: []}
      - {eval_time: 9m, alertname: MainstemCorruptData, exp_alerts: []}
      - eval_time: 16m
        alertname: MainstemCorruptData
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a has corrupt segments or failed partitions.
              description: See "Corrupt or missing files" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#corrupt-or-missing-files

  - name: An unclean recovery is counted before the first scrape
    interval: 1m
    input_series:
      - series: mainstem_cluster_lossy_seals_total{job="mainstem", instance="a"}
        values: _x10 1x80
      - series: mainstem_cluster_lossy_seals_total{job="mainstem", instance="b"}
        values: 0x90
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemUncleanRecovery, exp_alerts: []}
      - eval_time: 12m
        alertname: MainstemUncleanRecovery
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Partitions continue behind a gap, and may have lost acknowledged records; see the log of a.
              description: See "Unclean recovery" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#unclean-recovery
      - {eval_time: 75m, alertname: MainstemUncleanRecovery, exp_alerts: []}

  - name: A partition fails
    interval: 1m
    input_series:
      - series: mainstem_log_damaged_segments{job="mainstem", instance="a"}
        values: 0x20
      - series: mainstem_partitions_failed{job="mainstem", instance="a"}
        values: 0x9 1x10
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemCorruptData, exp_alerts: []}
      - eval_time: 16m
        alertname: MainstemCorruptData
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a has corrupt segments or failed partitions.
              description: See "Corrupt or missing files" in Mainstem's docs/reference/failures.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/failures.md#corrupt-or-missing-files

  - name: Only the group that stops fires, also when its coordinator moves
    interval: 1m
    input_series:
      - series: mainstem_consumer_group_lag_records{job="mainstem", instance="a", group="stopped"}
        values: 0x19 5000x9 stale
      - series: mainstem_consumer_group_lag_records{job="mainstem", instance="b", group="stopped"}
        values: _x30 5000x10
      - series: mainstem_consumer_group_lag_records{job="mainstem", instance="a", group="catching-up"}
        values: 900000-10000x40
      - series: mainstem_consumer_group_lag_records{job="mainstem", instance="a", group="busy"}
        values: 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3 20000+20000x3
      - series: mainstem_consumer_group_lag_records{job="mainstem", instance="a", group="small"}
        values: 0+10x40
    alert_rule_test:
      - {eval_time: 19m, alertname: MainstemConsumerLag, exp_alerts: []}
      - {eval_time: 30m, alertname: MainstemConsumerLag, exp_alerts: []}
      - eval_time: 36m
        alertname: MainstemConsumerLag
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, group: stopped}
            exp_annotations:
              summary: Group stopped is 5k records behind and is not catching up.
              description: See "Consumer lag" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#consumer-lag

  - name: A torn transaction is named for an hour
    interval: 1m
    input_series:
      - series: mainstem_transaction_torn_timestamp_seconds{job="mainstem", instance="a"}
        values: 0x80
      - series: mainstem_transaction_torn_timestamp_seconds{job="mainstem", instance="a", transactional_id="payer", producer_id="7", partition="ledger-1"}
        values: _x10 600x70
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemTransactionTorn, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemTransactionTorn
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a, transactional_id: payer, producer_id: "7", partition: ledger-1}
            exp_annotations:
              summary: A transaction of payer (producer 7) may be committed without its records in ledger-1.
              description: See "Torn transactions" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#torn-transactions
      - {eval_time: 71m, alertname: MainstemTransactionTorn, exp_alerts: []}

  - name: One lost message fires, and expiry does not
    interval: 1m
    input_series:
      - series: mainstem_mqtt_dropped_total{job="mainstem", instance="a", reason="queue_full"}
        values: 0x9 1x20
      - series: mainstem_mqtt_dropped_total{job="mainstem", instance="a", reason="expired"}
        values: 0+50x30
      - series: mainstem_mqtt_dropped_total{job="mainstem", instance="a", reason="header"}
        values: 0+50x30
      - series: mainstem_mqtt_dropped_total{job="mainstem", instance="a", reason="maybe_missed"}
        values: 0+50x30
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemMqttMessagesDropped, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemMqttMessagesDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, reason: queue_full}
            exp_annotations:
              summary: Cluster mainstem drops MQTT messages (queue_full).
              description: See "Dropped messages" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#dropped-messages
      - {eval_time: 25m, alertname: MainstemMqttMessagesDropped, exp_alerts: []}

  - name: Failures add up over the nodes; a few are quiet, as are successes
    interval: 1m
    input_series:
      - series: mainstem_logins_total{job="mainstem", instance="a", protocol="mqtt", result="failed"}
        values: 0+1x14 20+6x20
      - series: mainstem_logins_total{job="mainstem", instance="b", protocol="mqtt", result="failed"}
        values: 0+1x14 20+6x20
      - series: mainstem_logins_total{job="mainstem", instance="a", protocol="mqtt", result="ok"}
        values: 0+900x35
    alert_rule_test:
      - {eval_time: 14m, alertname: MainstemFailedLogins, exp_alerts: []}
      - eval_time: 32m
        alertname: MainstemFailedLogins
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, protocol: mqtt}
            exp_annotations:
              summary: 12 mqtt logins a minute fail on mainstem.
              description: See "Failed logins" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#failed-logins

  - name: connections break all the time, 15 of 20 devices stay away from minute 21, and takeovers begin then
    interval: 1m
    input_series:
      - series: mainstem_mqtt_sessions{job="mainstem", instance="a", state="online"}
        values: 20x20 5x10
      - series: mainstem_mqtt_disconnects_total{job="mainstem", instance="a", reason="connection_lost"}
        values: 0+6x30
      - series: mainstem_mqtt_disconnects_total{job="mainstem", instance="a", reason="taken_over"}
        values: 0x20 10+10x10
    alert_rule_test:
      - {eval_time: 20m, alertname: MainstemDevicesLost, exp_alerts: []}
      - eval_time: 25m
        alertname: MainstemDevicesLost
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: 15 devices of mainstem have lost their connections, and are still away.
              description: See "Devices in trouble" in Mainstem's docs/tasks/devices.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/devices.md#devices-in-trouble
      - {eval_time: 20m, alertname: MainstemClientIdTakeovers, exp_alerts: []}
      - eval_time: 25m
        alertname: MainstemClientIdTakeovers
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: Connections on mainstem take client ids from each other.
              description: See "Devices in trouble" in Mainstem's docs/tasks/devices.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/devices.md#devices-in-trouble

  - name: 50 of 100 devices are lost at minute 21, the node restarts at minute 61, and 41 are back at minute 121
    interval: 1m
    input_series:
      - series: mainstem_mqtt_sessions{job="mainstem", instance="a", state="online"}
        values: 100x20 50x39 stale _ 50x57 91x20
      - series: mainstem_mqtt_disconnects_total{job="mainstem", instance="a", reason="connection_lost"}
        values: 0x20 50x39 stale _ 0x78
      - series: mainstem_mqtt_lost_devices{job="mainstem", instance="a"}
        values: 0x20 50x39 stale _ 0 50x56 9x20
      # Clients with random ids stay lost although as many are online as ever.
      - series: mainstem_mqtt_sessions{job="apps", instance="b", state="online"}
        values: 100x140
      - series: mainstem_mqtt_disconnects_total{job="apps", instance="b", reason="connection_lost"}
        values: 0+1x140
      - series: mainstem_mqtt_lost_devices{job="apps", instance="b"}
        values: 0+1x140
    alert_rule_test:
      - {eval_time: 20m, alertname: MainstemDevicesLost, exp_alerts: []}
      - eval_time: 62m
        alertname: MainstemDevicesLost
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: 50 devices of mainstem have lost their connections, and are still away.
              description: See "Devices in trouble" in Mainstem's docs/tasks/devices.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/devices.md#devices-in-trouble
      - eval_time: 120m
        alertname: MainstemDevicesLost
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: 50 devices of mainstem have lost their connections, and are still away.
              description: See "Devices in trouble" in Mainstem's docs/tasks/devices.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/devices.md#devices-in-trouble
      - {eval_time: 130m, alertname: MainstemDevicesLost, exp_alerts: []}

  - name: a device's only publish is denied at minute 11, and deliveries are withheld all the time
    interval: 1m
    input_series:
      - series: mainstem_denied_total{job="mainstem", instance="a", protocol="mqtt", operation="write"}
        values: _x11 1x30
      - series: mainstem_denied_total{job="mainstem", instance="a", protocol="mqtt", operation="deliver"}
        values: 0+5x40
    alert_rule_test:
      - {eval_time: 10m, alertname: MainstemWritesDenied, exp_alerts: []}
      - eval_time: 20m
        alertname: MainstemWritesDenied
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, protocol: mqtt}
            exp_annotations:
              summary: The ACLs of mainstem deny writes of mqtt clients.
              description: See "Denied writes" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#denied-writes
      - {eval_time: 30m, alertname: MainstemWritesDenied, exp_alerts: []}

  - name: a device sends invalid messages from minute 10
    interval: 1m
    input_series:
      - series: mainstem_schema_invalid_messages_total{job="mainstem", instance="a", action="dead-letter"}
        values: 0x10 1+1x10
    alert_rule_test:
      - {eval_time: 10m, alertname: MainstemInvalidMessages, exp_alerts: []}
      - eval_time: 20m
        alertname: MainstemInvalidMessages
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, action: dead-letter}
            exp_annotations:
              summary: Messages on mainstem do not fit their schema.
              description: See "Invalid messages" in Mainstem's docs/tasks/schemas.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/schemas.md#invalid-messages

  - name: one Sparkplug metric is skipped at minute 11
    interval: 1m
    input_series:
      - series: mainstem_mqtt_sparkplug_skipped_total{job="mainstem", instance="a", reason="unknown_alias"}
        values: 0x10 1x10
    alert_rule_test:
      - {eval_time: 10m, alertname: MainstemSparkplugMetricsSkipped, exp_alerts: []}
      - eval_time: 12m
        alertname: MainstemSparkplugMetricsSkipped
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, reason: unknown_alias}
            exp_annotations:
              summary: The topic of Sparkplug metrics on mainstem lacks some values (unknown_alias).
              description: See "When metrics are missing" in Mainstem's docs/tasks/sparkplug.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/sparkplug.md#when-metrics-are-missing

  - name: bare records are produced throughout, and one record keeps its prefix at minute 11
    interval: 1m
    input_series:
      - series: mainstem_schema_unframed_records_total{job="mainstem", instance="a"}
        values: 0+10x20
      - series: mainstem_schema_prefixed_records_total{job="mainstem", instance="a"}
        values: 0x10 1x10
    alert_rule_test:
      - {eval_time: 10m, alertname: MainstemPrefixReachesDevices, exp_alerts: []}
      - eval_time: 12m
        alertname: MainstemPrefixReachesDevices
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: Devices on mainstem get records with a registry's prefix. Add the producer's version with mainstem schema set --subject.
              description: See "Prefixes at devices" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#prefixes-at-devices

  - name: half of the calls to the login service fail from minute 10; denials are no failures
    interval: 1m
    input_series:
      - series: mainstem_auth_http_requests_total{job="mainstem", instance="a", result="deny"}
        values: 0+10x25
      - series: mainstem_auth_http_requests_total{job="mainstem", instance="a", result="timeout"}
        values: 0x10 10+10x14
    alert_rule_test:
      - {eval_time: 12m, alertname: MainstemLoginServiceFailing, exp_alerts: []}
      - eval_time: 22m
        alertname: MainstemLoginServiceFailing
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: 50% of the calls from a to the login service fail.
              description: See "When the service fails" in Mainstem's docs/tasks/login-service.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/login-service.md#when-the-service-fails

  - name: Connections that find no descriptor fire an alert, which ends by itself
    interval: 1m
    input_series:
      - series: mainstem_connections_out_of_files_total{job="mainstem", instance="a", listener="mqtt"}
        values: 0 0 5x15
    alert_rule_test:
      - {eval_time: 1m, alertname: MainstemOutOfOpenFiles, exp_alerts: []}
      - eval_time: 3m
        alertname: MainstemOutOfOpenFiles
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a turns connections away at its limit of open files.
              description: See "Open files" in Mainstem's docs/reference/overload.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/overload.md#open-files
      - {eval_time: 14m, alertname: MainstemOutOfOpenFiles, exp_alerts: []}

  - name: A file that is rejected while it is copied is quiet, and one that stays rejected fires
    interval: 1m
    input_series:
      - series: mainstem_tls_file_rejected{job="mainstem", instance="a"}
        values: 0 1 0 1 1 1 0
    alert_rule_test:
      - {eval_time: 1m, alertname: MainstemCrlOrTrustFileRejected, exp_alerts: []}
      - eval_time: 5m
        alertname: MainstemCrlOrTrustFileRejected
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a has rejected its CRL, truststore or PSK file, and may admit revoked clients.
              description: See "Rejected TLS files" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#rejected-tls-files
      - {eval_time: 6m, alertname: MainstemCrlOrTrustFileRejected, exp_alerts: []}

  - name: A rolling change is quiet, and a lasting difference fires across a change of the leader
    interval: 1m
    input_series:
      - series: mainstem_cluster_setting_differs{job="mainstem", instance="a"}
        values: 0x30
      - series: mainstem_cluster_setting_differs{job="mainstem", instance="a", node="1", setting="super.users"}
        values: 1x4 stale
      - series: mainstem_cluster_setting_differs{job="mainstem", instance="a", node="3", setting="mqtt.allow.anonymous"}
        values: 1x5 stale
      - series: mainstem_cluster_setting_differs{job="mainstem", instance="b", node="3", setting="mqtt.allow.anonymous"}
        values: _x7 1x8 stale
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemNodesDiffer, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemNodesDiffer
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, node: "3", setting: mqtt.allow.anonymous}
            exp_annotations:
              summary: Node 3 of mainstem differs from other nodes in mqtt.allow.anonymous.
              description: See "Nodes that differ" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#nodes-that-differ
      - {eval_time: 19m, alertname: MainstemNodesDiffer, exp_alerts: []}

  - name: a short burst is no alert, but pressure that lasts with gaps is
    interval: 1m
    input_series:
      - series: mainstem_memory_pressure{job="mainstem", instance="a", kind="input"}
        values: 0x4 1x5 0x20
      - series: mainstem_memory_pressure{job="mainstem", instance="a", kind="delivery"}
        values: 0x4 1x5 0 1x5 0 1x12
    alert_rule_test:
      - {eval_time: 14m, alertname: MainstemMemoryPressure, exp_alerts: []}
      - eval_time: 20m
        alertname: MainstemMemoryPressure
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a, kind: delivery}
            exp_annotations:
              summary: "Node a slows its clients down for lack of memory: delivery."
              description: See "Memory pressure" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#memory-pressure

  - name: 31, 29 and 6 days are left; the last is for the critical alert
    interval: 1m
    input_series:
      - series: mainstem_certificate_expiry_seconds{job="mainstem", instance="a"}
        values: 2678400 2505600 518400
    alert_rule_test:
      - {eval_time: 0m, alertname: MainstemCertificateExpiring, exp_alerts: []}
      - eval_time: 1m
        alertname: MainstemCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: The certificate of a expires within 30 days.
              description: See "Renewing node certificates" in Mainstem's docs/tasks/certificates.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/certificates.md#renewing-node-certificates
      - {eval_time: 2m, alertname: MainstemCertificateExpiring, exp_alerts: []}

  - name: A device with an expiring certificate connects briefly, and then gets a new certificate
    interval: 1m
    input_series:
      - series: mainstem_certificate_expiring_connections{job="mainstem", instance="a"}
        values: 0 1 0x70
    alert_rule_test:
      - {eval_time: 0m, alertname: MainstemClientCertificatesExpiring, exp_alerts: []}
      - eval_time: 30m
        alertname: MainstemClientCertificatesExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: Certificates of clients of mainstem expire within 30 days.
              description: See "Finding what expires next" in Mainstem's docs/tasks/certificates.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/certificates.md#finding-what-expires-next
      - {eval_time: 65m, alertname: MainstemClientCertificatesExpiring, exp_alerts: []}

  - name: 8 days are left, then 6, and then the certificate is renewed
    interval: 1m
    input_series:
      - series: mainstem_certificate_expiry_seconds{job="mainstem", instance="a"}
        values: 691200 518400 71280000
    alert_rule_test:
      - {eval_time: 0m, alertname: MainstemCertificateExpiryImminent, exp_alerts: []}
      - eval_time: 1m
        alertname: MainstemCertificateExpiryImminent
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, instance: a}
            exp_annotations:
              summary: The certificate of a expires within 7 days, or has expired.
              description: See "Renewing node certificates" in Mainstem's docs/tasks/certificates.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/certificates.md#renewing-node-certificates
      - {eval_time: 2m, alertname: MainstemCertificateExpiryImminent, exp_alerts: []}

  - name: A short outage is quiet, and a long one fires
    interval: 1m
    input_series:
      - series: mainstem_tier_up{job="mainstem", instance="a"}
        values: 1 0 0 1x6 0x10
    alert_rule_test:
      - {eval_time: 2m, alertname: MainstemTierDown, exp_alerts: []}
      - {eval_time: 9m, alertname: MainstemTierDown, exp_alerts: []}
      - eval_time: 16m
        alertname: MainstemTierDown
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: Node a cannot use the object store.
              description: See "Faults" in Mainstem's docs/reference/tiering.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/tiering.md#faults

  - name: A large backlog is quiet while uploads keep up, and fires once they stop
    interval: 1m
    input_series:
      - series: mainstem_tier_pending_bytes{job="mainstem", instance="a", topic="events"}
        values: 1073741824x120
      - series: mainstem_tier_pending_bytes{job="mainstem", instance="b", topic="events"}
        values: 1073741824x120
      - series: mainstem_tier_uploaded_bytes_total{job="mainstem", instance="a"}
        values: 0+200000000x59 11800000000x60
      - series: mainstem_tier_uploaded_bytes_total{job="mainstem", instance="b"}
        values: 0+200000000x59 11800000000x60
    alert_rule_test:
      - {eval_time: 59m, alertname: MainstemTierBacklog, exp_alerts: []}
      - eval_time: 120m
        alertname: MainstemTierBacklog
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem}
            exp_annotations:
              summary: 2GiB of mainstem wait for the object store.
              description: See "Tier backlog" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#tier-backlog

  - name: A data directory is put back, and the store is ahead of it
    interval: 1m
    input_series:
      - series: mainstem_tier_partitions_ahead{job="mainstem", instance="a"}
        values: 0x9 1x10
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemTierAhead, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemTierAhead
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem}
            exp_annotations:
              summary: The object store of mainstem is ahead of its metadata.
              description: See "Faults" in Mainstem's docs/reference/tiering.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/tiering.md#faults

  - name: A clone has taken the store of backups
    interval: 1m
    input_series:
      - series: mainstem_backup_failing{job="mainstem", instance="a"}
        values: 0x4 1x20
    alert_rule_test:
      - {eval_time: 12m, alertname: MainstemBackupFailing, exp_alerts: []}
      - eval_time: 17m
        alertname: MainstemBackupFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: The scheduled backups of mainstem fail.
              description: See "Scheduled backups" in Mainstem's docs/tasks/backups.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/backups.md#scheduled-backups

  - name: Hourly backups stop
    interval: 1m
    input_series:
      - series: mainstem_backup_age_seconds{job="mainstem", instance="a"}
        values: 0+60x140
      - series: mainstem_backup_interval_seconds{job="mainstem", instance="a"}
        values: 3600x140
    alert_rule_test:
      - {eval_time: 125m, alertname: MainstemBackupOverdue, exp_alerts: []}
      - eval_time: 135m
        alertname: MainstemBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a}
            exp_annotations:
              summary: The scheduled backup of mainstem is overdue.
              description: See "Scheduled backups" in Mainstem's docs/tasks/backups.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/tasks/backups.md#scheduled-backups

  - name: A reader finds a corrupt object
    interval: 1m
    input_series:
      - series: mainstem_tier_damaged_total{job="mainstem", instance="a"}
        values: 0x9 1x10
    alert_rule_test:
      - {eval_time: 9m, alertname: MainstemTierDamaged, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemTierDamaged
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem}
            exp_annotations:
              summary: Cluster mainstem found a corrupt or missing object in its store.
              description: See "Verify" in Mainstem's docs/reference/tiering.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/tiering.md#verify

  - name: A connected link stalls, and later sets records aside until a retry
    interval: 1m
    input_series:
      - series: mainstem_link_stalled{job="mainstem", instance="a", link="centre"}
        values: 0x4 1x4 0x20
      - series: mainstem_link_set_aside_records{job="mainstem", instance="a", link="centre"}
        values: 0x9 7x9 0x10
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemLinkStalled, exp_alerts: []}
      - eval_time: 5m
        alertname: MainstemLinkStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, link: centre}
            exp_annotations:
              summary: "Link centre of mainstem has records and makes no progress."
              description: See "Links" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links
      - {eval_time: 10m, alertname: MainstemLinkStalled, exp_alerts: []}
      - {eval_time: 10m, alertname: MainstemLinkSetAside, exp_alerts: []}
      - eval_time: 11m
        alertname: MainstemLinkSetAside
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, link: centre}
            exp_annotations:
              summary: "Link centre of mainstem has set rejected records aside."
              description: See "Links" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links
      - {eval_time: 20m, alertname: MainstemLinkSetAside, exp_alerts: []}

  - name: One link loses its remote and is overtaken by retention, and another is paused
    interval: 1m
    input_series:
      - series: mainstem_link_up{job="mainstem", instance="a", link="centre"}
        values: 1x9 0x90
      - series: mainstem_link_paused{job="mainstem", instance="a", link="centre"}
        values: 0x100
      - series: mainstem_link_up{job="mainstem", instance="a", link="spare"}
        values: 0x100
      - series: mainstem_link_paused{job="mainstem", instance="a", link="spare"}
        values: 1x100
      - series: mainstem_link_lag_seconds{job="mainstem", instance="a", link="centre"}
        values: 0x9 0+60x90
      - series: mainstem_link_skipped_total{job="mainstem", instance="a", link="centre", reason="expired"}
        values: 0+1x100
      - series: mainstem_link_skipped_total{job="mainstem", instance="a", link="centre", reason="operator"}
        values: 3+1x100
      - series: mainstem_link_skipped_total{job="mainstem", instance="a", link="centre", reason="retention"}
        values: 0x89 500x10
      - series: mainstem_link_skipped_total{job="mainstem", instance="b", link="moved", reason="retention"}
        values: _x10 7x90
    alert_rule_test:
      - {eval_time: 15m, alertname: MainstemLinkDown, exp_alerts: []}
      - eval_time: 25m
        alertname: MainstemLinkDown
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, link: centre}
            exp_annotations:
              summary: "Link centre of mainstem is disconnected or blocked."
              description: See "Links" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links
      - {eval_time: 75m, alertname: MainstemLinkLag, exp_alerts: []}
      - eval_time: 85m
        alertname: MainstemLinkLag
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, link: centre}
            exp_annotations:
              summary: "Link centre of mainstem is over an hour behind."
              description: See "Links" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links
      - eval_time: 20m
        alertname: MainstemLinkSkipped
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, link: moved, reason: retention}
            exp_annotations:
              summary: "Link moved of mainstem has skipped records: retention."
              description: See "Links" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links
      - {eval_time: 85m, alertname: MainstemLinkSkipped, exp_alerts: []}
      - eval_time: 95m
        alertname: MainstemLinkSkipped
        exp_alerts:
          - exp_labels: {severity: critical, job: mainstem, link: centre, reason: retention}
            exp_annotations:
              summary: "Link centre of mainstem has skipped records: retention."
              description: See "Links" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#links

  - name: Silent, stuck and behind sites fire, and degraded and dormant ones do not
    interval: 1m
    input_series:
      - series: mainstem_link_sites{job="mainstem", instance="a", state="ok"}
        values: 990x20
      - series: mainstem_link_sites{job="mainstem", instance="a", state="degraded"}
        values: 4x20
      - series: mainstem_link_sites{job="mainstem", instance="a", state="silent"}
        values: 0x4 2x4 0x10
      - series: mainstem_link_sites{job="mainstem", instance="b", state="silent"}
        values: 0x4 1x4 0x10
      - series: mainstem_link_sites{job="mainstem", instance="a", state="dormant"}
        values: 0x9 3x10
      - series: mainstem_link_sites{job="mainstem", instance="a", state="stuck"}
        values: 0x14 1x5
      - series: mainstem_link_sites{job="mainstem", instance="b", state="behind"}
        values: 0x14 5x5
    alert_rule_test:
      - {eval_time: 4m, alertname: MainstemLinkSites, exp_alerts: []}
      - eval_time: 5m
        alertname: MainstemLinkSites
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, state: silent}
            exp_annotations:
              summary: "Sites of mainstem that are silent: 3."
              description: See "Sites" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#sites
      - {eval_time: 10m, alertname: MainstemLinkSites, exp_alerts: []}
      - eval_time: 15m
        alertname: MainstemLinkSites
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, state: stuck}
            exp_annotations:
              summary: "Sites of mainstem that are stuck: 1."
              description: See "Sites" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#sites
          - exp_labels: {severity: warning, job: mainstem, state: behind}
            exp_annotations:
              summary: "Sites of mainstem that are behind: 5."
              description: See "Sites" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#sites

  - name: A position violation fires for an hour, even if it precedes the first scrape
    interval: 1m
    input_series:
      - series: mainstem_position_violations_total{job="mainstem", instance="a", owner="session"}
        values: 1x150
      - series: mainstem_position_violations_total{job="mainstem", instance="a", owner="share"}
        values: 0x150
      - series: mainstem_position_violations_total{job="mainstem", instance="a", owner="link"}
        values: 0x69 1x80
      - series: mainstem_uptime_seconds{job="mainstem", instance="a"}
        values: 0+60x150
    alert_rule_test:
      - eval_time: 1m
        alertname: MainstemPositionViolation
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a, owner: session}
            exp_annotations:
              summary: Node a has discarded a session position that failed a check.
              description: See "Position violations" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#position-violations
      - {eval_time: 65m, alertname: MainstemPositionViolation, exp_alerts: []}
      - eval_time: 71m
        alertname: MainstemPositionViolation
        exp_alerts:
          - exp_labels: {severity: warning, job: mainstem, instance: a, owner: link}
            exp_annotations:
              summary: Node a has discarded a link position that failed a check.
              description: See "Position violations" in Mainstem's docs/reference/alerts.md.
              runbook_url: file:///usr/share/doc/mainstem/docs/reference/alerts.md#position-violations
      - {eval_time: 135m, alertname: MainstemPositionViolation, exp_alerts: []}
