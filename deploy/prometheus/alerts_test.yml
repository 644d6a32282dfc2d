# promtool test rules alerts_test.yml
rule_files:
  - alerts.yml
evaluation_interval: 15s

tests:
  - name: a repair between two scrapes is reported, and so is a scrub that does not end
    interval: 1m
    input_series:
      - { series: 'oncekey_trouble{job="oncekey",instance="n1",kind="replica_damaged"}', values: '0x10' }
      - { series: 'oncekey_replicas_repaired{job="oncekey",instance="n1"}', values: '0x4 1x5' }
      - { series: 'oncekey_scrub_age_seconds{job="oncekey",instance="n1"}', values: '86100+60x10' }
    alert_rule_test:
      - { eval_time: 3m, alertname: OncekeyReplicaDamaged }
      - { eval_time: 3m, alertname: OncekeyScrubOverdue }
      - eval_time: 8m
        alertname: OncekeyReplicaDamaged
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: n1 has found a damaged replica"
              description: "The node repairs it by itself. Its disk or memory may be failing."
              runbook: docs/runbook.md#replica-damaged
      - eval_time: 8m
        alertname: OncekeyScrubOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: n1 has not scrubbed its replicas for a day"
              description: "Damage to records that nobody fetches may go unnoticed."
              runbook: docs/runbook.md#scrub-overdue

  - name: trouble and a cut link are reported when they last
    interval: 15s
    input_series:
      - { series: 'oncekey_trouble{job="oncekey",instance="n1",kind="log_stalled"}', values: '0x4 1 0x4 1x40' }
      - { series: 'oncekey_peer_relays{job="oncekey",instance="n1",peer="3"}', values: '0x4 1 0x4 1x40' }
    alert_rule_test:
      - { eval_time: 150s, alertname: OncekeyNodeInTrouble }
      - { eval_time: 5m, alertname: OncekeyLinkCut }
      - eval_time: 5m
        alertname: OncekeyNodeInTrouble
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, instance: n1, kind: log_stalled }
            exp_annotations:
              summary: "oncekey: n1 is in trouble: log_stalled"
              description: "The node runs but cannot do its work. Its log says why."
              runbook: docs/runbook.md#node-in-trouble
      - eval_time: 10m
        alertname: OncekeyLinkCut
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1, peer: "3" }
            exp_annotations:
              summary: "oncekey: n1 reaches node 3 only through others"
              description: "Clients are served, but more slowly."
              runbook: docs/runbook.md#link-cut

  - name: a healthy cluster raises nothing
    interval: 15s
    input_series:
      - { series: 'up{job="oncekey",instance="n1"}', values: '1x400' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="0"}', values: '1x400' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="0"}', values: '1x400' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n2",shard="0"}', values: '0x400' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n2",shard="0"}', values: '1x400' }
      - { series: 'oncekey_shard_replica_lag_entries{job="oncekey",instance="n1",shard="0",replica="2"}', values: '40x400' }
      - { series: 'oncekey_shard_leader_changes_total{job="oncekey",instance="n1",shard="0"}', values: '1x400' }
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n1",code="overloaded"}', values: '3x400' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="issued"}', values: '0+1500x400' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="exhausted"}', values: '0+30x400' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="withheld"}', values: '0+30x400' }
      - { series: 'oncekey_handshake_failures_total{job="oncekey",instance="n1",reason="opk_reused"}', values: '0x400' }
      - { series: 'oncekey_signed_prekey_age_seconds_bucket{job="oncekey",instance="n1",le="1209600.0"}', values: '0+1490x400' }
      - { series: 'oncekey_signed_prekey_age_seconds_count{job="oncekey",instance="n1"}', values: '0+1500x400' }
      - { series: 'oncekey_wal_sync_duration_seconds_bucket{job="oncekey",instance="n1",le="0.001024"}', values: '0+1000x400' }
      - { series: 'oncekey_wal_sync_duration_seconds_bucket{job="oncekey",instance="n1",le="+Inf"}', values: '0+1000x400' }
      - { series: 'oncekey_disk_free_bytes{job="oncekey",instance="n1"}', values: '50x400' }
      - { series: 'oncekey_disk_size_bytes{job="oncekey",instance="n1"}', values: '100x400' }
      - { series: 'oncekey_wall_clock_seconds{job="oncekey",instance="n1"}', values: '0+15x400' }
      - { series: 'oncekey_certificate_expiry_timestamp_seconds{job="oncekey",instance="n1",certificate="peer"}', values: '2592000x400' }
      - { series: 'oncekey_last_backup_timestamp_seconds{job="oncekey",instance="n1"}', values: '0+15x400' }
      - { series: 'oncekey_tlog_complete_timestamp_seconds{job="oncekey",instance="n1"}', values: '0+15x400' }
      - { series: 'oncekey_shards{job="oncekey",instance="n1"}', values: '1x400' }
      - { series: 'oncekey_shards_wanted{job="oncekey",instance="n1"}', values: '1x400' }
    alert_rule_test: &nothing
      - { eval_time: 95m, alertname: OncekeySplitStuck }
      - { eval_time: 95m, alertname: OncekeyQuorumLost }
      - { eval_time: 95m, alertname: OncekeyShardWithoutLeader }
      - { eval_time: 95m, alertname: OncekeyNodeDown }
      - { eval_time: 95m, alertname: OncekeyReplicaBehind }
      - { eval_time: 95m, alertname: OncekeyLeadersChange }
      - { eval_time: 95m, alertname: OncekeyOverloaded }
      - { eval_time: 95m, alertname: OncekeyPoolsExhausted }
      - { eval_time: 95m, alertname: OncekeyDrainAttack }
      - { eval_time: 95m, alertname: OncekeyDoubleReports }
      - { eval_time: 95m, alertname: OncekeySignedPrekeysOverdue }
      - { eval_time: 95m, alertname: OncekeyDiskSlow }
      - { eval_time: 95m, alertname: OncekeyDiskNearlyFull }
      - { eval_time: 95m, alertname: OncekeyCertificateExpires }
      - { eval_time: 95m, alertname: OncekeyClockOff }
      - { eval_time: 95m, alertname: OncekeyBackupOverdue }
      - { eval_time: 95m, alertname: OncekeyTransparencyLogBehind }

  - name: no backup since two hours, and since five; a node that was away does not know the last
    interval: 1m
    input_series:
      - { series: 'oncekey_last_backup_timestamp_seconds{job="oncekey",instance="n1"}', values: '600x400' }
      - { series: 'oncekey_last_backup_timestamp_seconds{job="oncekey",instance="n2"}', values: '0x400' }
    alert_rule_test:
      - { eval_time: 130m, alertname: OncekeyBackupOverdue }
      - eval_time: 310m
        alertname: OncekeyBackupOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: the last backup is 5h 0m 0s old"
              description: "If all nodes are lost, all changes since the last backup are lost."
              runbook: docs/runbook.md#backup-overdue

  - name: the second leader of shard 0 cannot publish the transparency log
    interval: 1m
    input_series:
      - { series: 'oncekey_tlog_complete_timestamp_seconds{job="oncekey",instance="n1"}', values: '600x400' }
      - { series: 'oncekey_tlog_complete_timestamp_seconds{job="oncekey",instance="n2"}', values: '0x400' }
    alert_rule_test:
      - { eval_time: 60m, alertname: OncekeyTransparencyLogBehind }
      - eval_time: 95m
        alertname: OncekeyTransparencyLogBehind
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: the transparency log lacks new device lists"
              description: "After a day, clients ask their users about new contacts."
              runbook: docs/runbook.md#transparency-log-behind

  - name: a slow split raises nothing until it stops, and neither do many quick ones; one that never begins does
    interval: 1m
    input_series:
      - { series: 'oncekey_shards{job="slow",instance="n1"}', values: '1x120' }
      - { series: 'oncekey_shards_wanted{job="slow",instance="n1"}', values: '2x120' }
      - { series: 'oncekey_split_progress_ratio{job="slow",instance="n1"}', values: '0+0.01x60 0.6x60' }
      - { series: 'oncekey_shards{job="quick",instance="n1"}', values: '1+1x120' }
      - { series: 'oncekey_shards_wanted{job="quick",instance="n1"}', values: '256x120' }
      - { series: 'oncekey_split_progress_ratio{job="quick",instance="n1"}', values: '0x120' }
      - { series: 'oncekey_shards{job="postponed",instance="n1"}', values: '1x120' }
      - { series: 'oncekey_shards_wanted{job="postponed",instance="n1"}', values: '1x50 8x70' }
      - { series: 'oncekey_split_progress_ratio{job="postponed",instance="n1"}', values: '0x120' }
    alert_rule_test:
      - { eval_time: 75m, alertname: OncekeySplitStuck }
      - eval_time: 110m
        alertname: OncekeySplitStuck
        exp_alerts:
          - exp_labels: { severity: ticket, job: slow }
            exp_annotations:
              summary: "slow: splitting makes no progress; shards left to create: 1"
              description: "Added nodes do not get their share of the users. `oncekey cluster status` says what the split waits for."
              runbook: docs/runbook.md#split-stuck
          - exp_labels: { severity: ticket, job: postponed }
            exp_annotations:
              summary: "postponed: splitting makes no progress; shards left to create: 7"
              description: "Added nodes do not get their share of the users. `oncekey cluster status` says what the split waits for."
              runbook: docs/runbook.md#split-stuck

  - name: a new shard that has no leader for one scrape wakes nobody
    interval: 15s
    input_series:
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="0"}', values: '1x20' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="0"}', values: '1x20' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="1"}', values: '_x4 0 1x15' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="1"}', values: '_x4 0 1x15' }
    alert_rule_test:
      - { eval_time: 1m, alertname: OncekeyShardWithoutLeader }
      - { eval_time: 1m30s, alertname: OncekeyShardWithoutLeader }

  - name: a cluster without load raises nothing
    interval: 15s
    input_series:
      - { series: 'up{job="oncekey",instance="n1"}', values: '1x400' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="issued"}', values: '0x400' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="withheld"}', values: '0x400' }
      - { series: 'oncekey_signed_prekey_age_seconds_bucket{job="oncekey",instance="n1",le="1209600.0"}', values: '0x400' }
      - { series: 'oncekey_signed_prekey_age_seconds_count{job="oncekey",instance="n1"}', values: '0x400' }
      - { series: 'oncekey_wal_sync_duration_seconds_bucket{job="oncekey",instance="n1",le="+Inf"}', values: '0x400' }
    alert_rule_test: *nothing

  - name: two of three nodes are gone, and the third says that it leads
    interval: 15s
    input_series:
      - { series: 'up{job="oncekey",instance="n1"}', values: '1x20' }
      - { series: 'up{job="oncekey",instance="n2"}', values: '1x4 0x16' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="0"}', values: '1x20' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="0"}', values: '1x4 0x16' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="1"}', values: '0x20' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="1"}', values: '1x4 0x16' }
    alert_rule_test:
      - { eval_time: 1m15s, alertname: OncekeyQuorumLost }
      - eval_time: 3m
        alertname: OncekeyQuorumLost
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey }
            exp_annotations:
              summary: "oncekey: no shard has a leader with a quorum"
              description: "Clients get bundles without one-time prekeys, and uploads fail."
              runbook: docs/runbook.md#quorum-lost
      # One alert for one trouble.
      - { eval_time: 3m, alertname: OncekeyShardWithoutLeader }
      - eval_time: 3m
        alertname: OncekeyNodeDown
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, instance: n2 }
            exp_annotations:
              summary: "oncekey: n2 does not answer"
              description: "The others serve clients as long as they have a quorum. The next loss may end that."
              runbook: docs/runbook.md#node-down

  - name: an election is no alert, a shard that stays without a leader is
    interval: 15s
    input_series:
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="0"}', values: '1x20' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="0"}', values: '1x20' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="1"}', values: '1 1 0 1 1 1 0x14' }
      - { series: 'oncekey_shard_in_contact{job="oncekey",instance="n1",shard="1"}', values: '1x20' }
    alert_rule_test:
      - { eval_time: 45s, alertname: OncekeyShardWithoutLeader }
      - { eval_time: 1m45s, alertname: OncekeyShardWithoutLeader }
      - eval_time: 3m
        alertname: OncekeyShardWithoutLeader
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, shard: "1" }
            exp_annotations:
              summary: "oncekey: shard 1 has no leader with a quorum"
              description: "Users of this shard get bundles without one-time prekeys."
              runbook: docs/runbook.md#shard-without-leader

  - name: a replica that does not catch up, restless leaders and overload
    interval: 15s
    input_series:
      - { series: 'oncekey_shard_replica_lag_entries{job="oncekey",instance="n1",shard="0",replica="3"}', values: '20000x120' }
      - { series: 'oncekey_shard_replica_lag_entries{job="oncekey",instance="n1",shard="1",replica="3"}', values: '12x120' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="0"}', values: '1x120' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="1"}', values: '0x120' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n2",shard="1"}', values: '1x120' }
      - { series: 'oncekey_shard_leader_changes_total{job="oncekey",instance="n1",shard="0"}', values: '0+1x120' }
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n1",code="overloaded"}', values: '0+150x120' }
    alert_rule_test:
      - { eval_time: 9m, alertname: OncekeyReplicaBehind }
      - eval_time: 20m
        alertname: OncekeyReplicaBehind
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, replica: "3" }
            exp_annotations:
              summary: "oncekey: node 3 is 20000 entries behind"
              description: "If another node fails, this one cannot take over."
              runbook: docs/runbook.md#replica-behind
      - eval_time: 25m
        alertname: OncekeyLeadersChange
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: each shard changed its leader 30 times in 15 minutes"
              description: "Nodes repeatedly lose contact. Each time, requests wait for a new leader."
              runbook: docs/runbook.md#leaders-change
      - eval_time: 15m
        alertname: OncekeyOverloaded
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: 10 requests per second are refused"
              description: "Nodes have too many concurrent requests. Clients retry later."
              runbook: docs/runbook.md#overloaded

  - name: a quorum that comes back, and leaders that are balanced afterwards
    interval: 15s
    input_series:
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="0"}', values: '0x20 1x100' }
      - { series: 'oncekey_shard_leader{job="oncekey",instance="n1",shard="1"}', values: '0x20 1x100' }
      - { series: 'oncekey_shard_leader_changes_total{job="oncekey",instance="n1",shard="0"}', values: '0x20 2x100' }
      - { series: 'oncekey_shard_leader_changes_total{job="oncekey",instance="n1",shard="1"}', values: '0x20 2x100' }
    alert_rule_test:
      - { eval_time: 12m, alertname: OncekeyLeadersChange }
      - { eval_time: 15m, alertname: OncekeyLeadersChange }

  - name: empty pools, and somebody who drains them
    interval: 15s
    input_series:
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="issued"}', values: '0+150x200' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n1",shard="0",status="exhausted"}', values: '0+75x200' }
      - { series: 'oncekey_one_time_prekeys_total{job="oncekey",instance="n2",shard="1",status="withheld"}', values: '0+75x200' }
    alert_rule_test:
      - { eval_time: 10m, alertname: OncekeyPoolsExhausted }
      - eval_time: 35m
        alertname: OncekeyPoolsExhausted
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: 25% of bundles find an empty pool"
              description: "Devices do not upload as fast as others fetch."
              runbook: docs/runbook.md#pools-exhausted
      - eval_time: 15m
        alertname: OncekeyDrainAttack
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: 25% of bundles are withheld"
              description: "Callers keep fetching over their limits. Somebody tries to empty pools, or a client fetches in a loop."
              runbook: docs/runbook.md#drain-attack

  - name: a report of a rollback pages for an hour, also if it comes before the first scrape
    interval: 15s
    input_series:
      - { series: 'oncekey_rollback_reports_total{job="oncekey",instance="n1"}', values: '_x20 1x400 2x40' }
    alert_rule_test:
      - { eval_time: 4m, alertname: OncekeyClusterRolledBack }
      - eval_time: 6m
        alertname: OncekeyClusterRolledBack
        exp_alerts: &rolled_back
          - exp_labels: { severity: page, job: oncekey }
            exp_annotations:
              summary: "oncekey: devices report that the cluster was rolled back"
              description: "If the nodes run on old copies of their disks, they hand out used one-time prekeys. Take a backup now and restore it into a new cluster."
              runbook: docs/runbook.md#cluster-rolled-back
      - { eval_time: 80m, alertname: OncekeyClusterRolledBack }
      - { eval_time: 110m, alertname: OncekeyClusterRolledBack, exp_alerts: *rolled_back }

  - name: one report of a prekey that was used twice is enough, for an hour
    interval: 15s
    input_series:
      - { series: 'oncekey_handshake_failures_total{job="oncekey",instance="n1",reason="opk_reused"}', values: '0x20 1x400' }
      - { series: 'oncekey_handshake_failures_total{job="oncekey",instance="n1",reason="replay"}', values: '0+5x420' }
    alert_rule_test:
      - { eval_time: 4m, alertname: OncekeyDoubleReports }
      - eval_time: 6m
        alertname: OncekeyDoubleReports
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey }
            exp_annotations:
              summary: "oncekey: devices report one-time prekeys that were used twice"
              description: "If the reports are true, a server handed out a key twice, which must never happen."
              runbook: docs/runbook.md#double-reports
      - { eval_time: 80m, alertname: OncekeyDoubleReports }

  - name: devices that do not rotate
    interval: 1m
    input_series:
      - { series: 'oncekey_signed_prekey_age_seconds_bucket{job="oncekey",instance="n1",le="1209600.0"}', values: '0+80x180' }
      - { series: 'oncekey_signed_prekey_age_seconds_count{job="oncekey",instance="n1"}', values: '0+100x180' }
    alert_rule_test:
      - { eval_time: 30m, alertname: OncekeySignedPrekeysOverdue }
      - eval_time: 150m
        alertname: OncekeySignedPrekeysOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey }
            exp_annotations:
              summary: "oncekey: 20% of signed prekeys are older than two weeks"
              description: "Devices do not replace them. Clients refuse a bundle when its signed prekey has expired."
              runbook: docs/runbook.md#signed-prekeys-overdue

  - name: a certificate that ends in ten days
    interval: 15s
    input_series:
      - { series: 'oncekey_certificate_expiry_timestamp_seconds{job="oncekey",instance="n1",certificate="peer"}', values: '864000x400' }
      - { series: 'oncekey_certificate_expiry_timestamp_seconds{job="oncekey",instance="n1",certificate="public"}', values: '2592000x400' }
    alert_rule_test:
      - { eval_time: 30m, alertname: OncekeyCertificateExpires }
      - eval_time: 90m
        alertname: OncekeyCertificateExpires
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1, certificate: peer }
            exp_annotations:
              summary: "oncekey: the peer certificate of n1 expires in 9d 22h 30m 0s"
              description: "Then clients or other nodes refuse to connect."
              runbook: docs/runbook.md#certificates-due

  - name: a slow disk, a full one, and a clock that is wrong
    interval: 15s
    input_series:
      - { series: 'oncekey_wal_sync_duration_seconds_bucket{job="oncekey",instance="n1",le="0.065536"}', values: '0x120' }
      - { series: 'oncekey_wal_sync_duration_seconds_bucket{job="oncekey",instance="n1",le="0.131072"}', values: '0+100x120' }
      - { series: 'oncekey_wal_sync_duration_seconds_bucket{job="oncekey",instance="n1",le="+Inf"}', values: '0+100x120' }
      - { series: 'oncekey_disk_free_bytes{job="oncekey",instance="n1"}', values: '8x120' }
      - { series: 'oncekey_disk_size_bytes{job="oncekey",instance="n1"}', values: '100x120' }
      - { series: 'oncekey_wall_clock_seconds{job="oncekey",instance="n1"}', values: '30+15x120' }
      - { series: 'oncekey_wall_clock_seconds{job="oncekey",instance="n2"}', values: '0+15x120' }
    alert_rule_test:
      - eval_time: 20m
        alertname: OncekeyDiskSlow
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: a disk sync takes 130.4ms on n1"
              description: "Every commit waits for a sync on a quorum."
              runbook: docs/runbook.md#disk-slow
      - { eval_time: 4m, alertname: OncekeyDiskNearlyFull }
      - eval_time: 6m
        alertname: OncekeyDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: n1 has 8% of its disk left"
              description: "A node stops when its disk is full."
              runbook: docs/runbook.md#disk-nearly-full
      - eval_time: 5m
        alertname: OncekeyClockOff
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: the clock of n1 is 30s off"
              description: "Certificates may seem expired to this node."
              runbook: docs/runbook.md#clock-off

  - name: one node gets no quorum for one of many shards
    interval: 15s
    input_series:
      - { series: 'oncekey_fetches_total{job="oncekey",instance="n1",outcome="fresh"}', values: '0+995x40' }
      - { series: 'oncekey_fetches_total{job="oncekey",instance="n1",outcome="unavailable"}', values: '0+5x40' }
      - { series: 'oncekey_fetches_total{job="oncekey",instance="n2",outcome="fresh"}', values: '0+100000x40' }
      - { series: 'oncekey_fetches_total{job="oncekey",instance="n2",outcome="unavailable"}', values: '0+1x40' }
    alert_rule_test:
      - { eval_time: 2m, alertname: OncekeyBundlesWithoutQuorum }
      - eval_time: 4m
        alertname: OncekeyBundlesWithoutQuorum
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: 0.5% of fetches at n1 get no one-time prekey for lack of a quorum"
              description: "Sessions start with less forward secrecy. The log of this node says why."
              runbook: docs/runbook.md#bundles-without-quorum

  - name: requests time out at a node that gets more probes than requests; few fail at another
    interval: 15s
    input_series:
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n1",endpoint="healthz",code="ok"}', values: '0+15000x40' }
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n1",endpoint="fetch",code="ok"}', values: '0+150x40' }
      - { series: 'oncekey_client_failures_total{job="oncekey",instance="n1",code="timeout"}', values: '0+30x40' }
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n2",endpoint="fetch",code="ok"}', values: '0+15000x40' }
      - { series: 'oncekey_client_failures_total{job="oncekey",instance="n2",code="no_quorum"}', values: '0+30x40' }
    alert_rule_test:
      - { eval_time: 2m, alertname: OncekeyRequestsFail }
      - eval_time: 4m
        alertname: OncekeyRequestsFail
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: 2 requests per second fail at n1"
              description: "Clients get errors or wait in vain. The log of this node says why."
              runbook: docs/runbook.md#requests-fail

  - name: one node has no token keys and gets no requests; another lacks a new key
    interval: 15s
    input_series:
      - { series: 'oncekey_token_keys_missing{job="oncekey",instance="n1"}', values: '1x40' }
      - { series: 'oncekey_token_keys_missing{job="oncekey",instance="n2"}', values: '0x40' }
      - { series: 'oncekey_token_keys_missing{job="oncekey",instance="n3"}', values: '0x40' }
      - { series: 'oncekey_client_failures_total{job="oncekey",instance="n2",code="keys_unavailable"}', values: '0+30x40' }
      - { series: 'oncekey_client_failures_total{job="oncekey",instance="n3",code="keys_unavailable"}', values: '7x40' }
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n2",endpoint="fetch",code="keys_unavailable"}', values: '0+30x40' }
    alert_rule_test:
      - { eval_time: 4m, alertname: OncekeyRequestsFail }
      - { eval_time: 2m, alertname: OncekeyTokenKeysUnavailable }
      - eval_time: 4m
        alertname: OncekeyTokenKeysUnavailable
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: n1 refuses tokens for lack of keys"
              description: "The node cannot load the keys of the issuer. Do not restart other nodes: they would lose theirs."
              runbook: docs/runbook.md#token-keys-unavailable
          - exp_labels: { severity: page, job: oncekey, instance: n2 }
            exp_annotations:
              summary: "oncekey: n2 refuses tokens for lack of keys"
              description: "The node cannot load the keys of the issuer. Do not restart other nodes: they would lose theirs."
              runbook: docs/runbook.md#token-keys-unavailable

  - name: one failover wakes nobody
    interval: 15s
    input_series:
      - { series: 'oncekey_fetches_total{job="oncekey",instance="n1",outcome="fresh"}', values: '0+1000x40' }
      - { series: 'oncekey_fetches_total{job="oncekey",instance="n1",outcome="unavailable"}', values: '0x4 500x35' }
      - { series: 'oncekey_http_requests_total{job="oncekey",instance="n1",endpoint="fetch",code="ok"}', values: '0+1000x40' }
      - { series: 'oncekey_client_failures_total{job="oncekey",instance="n1",code="no_quorum"}', values: '0x4 500x35' }
    alert_rule_test:
      - { eval_time: 2m30s, alertname: OncekeyBundlesWithoutQuorum }
      - { eval_time: 4m30s, alertname: OncekeyBundlesWithoutQuorum }
      - { eval_time: 2m30s, alertname: OncekeyRequestsFail }
      - { eval_time: 4m30s, alertname: OncekeyRequestsFail }
