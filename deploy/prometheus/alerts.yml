# Alerts of an Oncekey cluster. `severity: page` needs a person now, `ticket` can wait for the morning.
# docs/runbook.md says what to do. Test: promtool test rules alerts_test.yml
groups:
  # What clients suffer, whatever the cause. Each alert waits longer than the window of its rate, so that one
  # failover does not raise it.
  - name: oncekey-clients
    rules:
      # The share is low, because it may be one of many shards that has no quorum.
      - alert: OncekeyBundlesWithoutQuorum
        expr: >-
          sum by (job, instance) (rate(oncekey_fetches_total{outcome="unavailable"}[2m]))
          / sum by (job, instance) (rate(oncekey_fetches_total[2m])) > 0.001
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of fetches at {{ $labels.instance }} get no one-time prekey for lack of a quorum"
          description: "Sessions start with less forward secrecy. The log of this node says why."
          runbook: docs/runbook.md#bundles-without-quorum
      - alert: OncekeyRequestsFail
        expr: >-
          sum by (job, instance) (rate(oncekey_client_failures_total{code!="keys_unavailable"}[2m]))
          > 0.01 * sum by (job, instance)
          (rate(oncekey_http_requests_total{endpoint!~"metrics|livez|readyz|healthz|cluster"}[2m]))
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanize }} requests per second fail at {{ $labels.instance }}"
          description: "Clients get errors or wait in vain. The log of this node says why."
          runbook: docs/runbook.md#requests-fail
      # A load balancer sends no tokens to a node without keys, so its counter may stand still.
      - alert: OncekeyTokenKeysUnavailable
        expr: >-
          sum by (job, instance) (oncekey_token_keys_missing) > 0
          or sum by (job, instance) (rate(oncekey_client_failures_total{code="keys_unavailable"}[2m])) > 0
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} refuses tokens for lack of keys"
          description: "The node cannot load the keys of the issuer. Do not restart other nodes: they would lose theirs."
          runbook: docs/runbook.md#token-keys-unavailable

  - name: oncekey-availability
    rules:
      - alert: OncekeyQuorumLost
        expr: sum by (job) (oncekey_shard_leader * oncekey_shard_in_contact) == 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: no shard has a leader with a quorum"
          description: "Clients get bundles without one-time prekeys, and uploads fail."
          runbook: docs/runbook.md#quorum-lost
      - alert: OncekeyShardWithoutLeader
        expr: >-
          sum by (job, shard) (oncekey_shard_leader * oncekey_shard_in_contact) == 0
          unless on (job) (sum by (job) (oncekey_shard_leader * oncekey_shard_in_contact) == 0)
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: shard {{ $labels.shard }} has no leader with a quorum"
          description: "Users of this shard get bundles without one-time prekeys."
          runbook: docs/runbook.md#shard-without-leader
      - alert: OncekeyNodeDown
        expr: up{job=~"oncekey.*"} == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} does not answer"
          description: "The others serve clients as long as they have a quorum. The next loss may end that."
          runbook: docs/runbook.md#node-down
      - alert: OncekeyNodeInTrouble
        expr: oncekey_trouble > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} is in trouble: {{ $labels.kind }}"
          description: "The node runs but cannot do its work. Its log says why."
          runbook: docs/runbook.md#node-in-trouble
      - alert: OncekeyReplicaDamaged
        expr: oncekey_replicas_repaired + ignoring (kind) oncekey_trouble{kind="replica_damaged"} > 0
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} has found a damaged replica"
          description: "The node repairs it by itself. Its disk or memory may be failing."
          runbook: docs/runbook.md#replica-damaged
      - alert: OncekeyScrubOverdue
        expr: oncekey_scrub_age_seconds > 24 * 3600
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} has not scrubbed its replicas for a day"
          description: "Damage to records that nobody fetches may go unnoticed."
          runbook: docs/runbook.md#scrub-overdue
      - alert: OncekeyLinkCut
        expr: oncekey_peer_relays > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} reaches node {{ $labels.peer }} only through others"
          description: "Clients are served, but more slowly."
          runbook: docs/runbook.md#link-cut
      - alert: OncekeyReplicaBehind
        expr: max by (job, replica) (oncekey_shard_replica_lag_entries) > 10000
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.replica }} is {{ $value }} entries behind"
          description: "If another node fails, this one cannot take over."
          runbook: docs/runbook.md#replica-behind
      - alert: OncekeyLeadersChange
        # For each shard, on average. A quorum that comes back, or a new node, changes each leader once or twice.
        expr: >-
          sum by (job) (increase(oncekey_shard_leader_changes_total[15m]))
          / count by (job) (count by (job, shard) (oncekey_shard_leader)) > 3
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: each shard changed its leader {{ $value | humanize }} times in 15 minutes"
          description: "Nodes repeatedly lose contact. Each time, requests wait for a new leader."
          runbook: docs/runbook.md#leaders-change
      # Progress counts whole percents, so even the split of a very large shard changes it within minutes.
      - alert: OncekeySplitStuck
        expr: >-
          max by (job) (oncekey_shards_wanted - oncekey_shards) > 0
          unless on (job) (changes(oncekey_split_progress_ratio[15m]) > 0 or changes(oncekey_shards[15m]) > 0)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: splitting makes no progress; shards left to create: {{ $value }}"
          description: "Added nodes do not get their share of the users. `oncekey cluster status` says what the split waits for."
          runbook: docs/runbook.md#split-stuck
      - alert: OncekeyOverloaded
        expr: sum by (job) (rate(oncekey_http_requests_total{code="overloaded"}[5m])) > 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanize }} requests per second are refused"
          description: "Nodes have too many concurrent requests. Clients retry later."
          runbook: docs/runbook.md#overloaded

      # Three times the interval of deploy/systemd/oncekey-backup.timer; change both together.
      - alert: OncekeyBackupOverdue
        expr: time() - max by (job) (oncekey_last_backup_timestamp_seconds) > 3 * 3600
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ if gt $value 1e9 }}there is no backup{{ else }}the last backup is {{ $value | humanizeDuration }} old{{ end }}"
          description: "If all nodes are lost, all changes since the last backup are lost."
          runbook: docs/runbook.md#backup-overdue

      # Clients ask their users after a day.
      - alert: OncekeyTransparencyLogBehind
        expr: time() - max by (job) (oncekey_tlog_complete_timestamp_seconds) > 3600
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: the transparency log lacks new device lists"
          description: "After a day, clients ask their users about new contacts."
          runbook: docs/runbook.md#transparency-log-behind

  - name: oncekey-prekeys
    rules:
      - alert: OncekeyPoolsExhausted
        expr: >-
          sum by (job) (rate(oncekey_one_time_prekeys_total{status="exhausted"}[15m]))
          / sum by (job) (rate(oncekey_one_time_prekeys_total[15m])) > 0.1
          and sum by (job) (rate(oncekey_one_time_prekeys_total{status="exhausted"}[15m])) > 0.1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of bundles find an empty pool"
          description: "Devices do not upload as fast as others fetch."
          runbook: docs/runbook.md#pools-exhausted
      - alert: OncekeyDrainAttack
        expr: >-
          sum by (job) (rate(oncekey_one_time_prekeys_total{status="withheld"}[5m]))
          / sum by (job) (rate(oncekey_one_time_prekeys_total[5m])) > 0.2
          and sum by (job) (rate(oncekey_one_time_prekeys_total{status="withheld"}[5m])) > 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of bundles are withheld"
          description: "Callers keep fetching over their limits. Somebody tries to empty pools, or a client fetches in a loop."
          runbook: docs/runbook.md#drain-attack
      - alert: OncekeyDoubleReports
        expr: sum by (job) (increase(oncekey_handshake_failures_total{reason="opk_reused"}[1h])) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: devices report one-time prekeys that were used twice"
          description: "If the reports are true, a server handed out a key twice, which must never happen."
          runbook: docs/runbook.md#double-reports
      - alert: OncekeyClusterRolledBack
        # Devices may report before the first scrape of a node that was down for long, which `increase` would miss.
        expr: >-
          sum by (job) (increase(oncekey_rollback_reports_total[1h])) > 0
          or sum by (job) (oncekey_rollback_reports_total unless last_over_time(oncekey_rollback_reports_total[10m] offset 50m)) > 0
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: devices report that the cluster was rolled back"
          description: "If the nodes run on old copies of their disks, they hand out used one-time prekeys. Take a backup now and restore it into a new cluster."
          runbook: docs/runbook.md#cluster-rolled-back
      - alert: OncekeySignedPrekeysOverdue
        expr: >-
          1 - sum by (job) (rate(oncekey_signed_prekey_age_seconds_bucket{le="1209600.0"}[1h]))
          / sum by (job) (rate(oncekey_signed_prekey_age_seconds_count[1h])) > 0.1
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of signed prekeys are older than two weeks"
          description: "Devices do not replace them. Clients refuse a bundle when its signed prekey has expired."
          runbook: docs/runbook.md#signed-prekeys-overdue

  - name: oncekey-machines
    rules:
      - alert: OncekeyDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(oncekey_wal_sync_duration_seconds_bucket[5m]))) > 0.05
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: a disk sync takes {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "Every commit waits for a sync on a quorum."
          runbook: docs/runbook.md#disk-slow
      - alert: OncekeyDiskNearlyFull
        expr: oncekey_disk_free_bytes / oncekey_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
          description: "A node stops when its disk is full."
          runbook: docs/runbook.md#disk-nearly-full
      - alert: OncekeyCertificateExpires
        expr: oncekey_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: the {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Then clients or other nodes refuse to connect."
          runbook: docs/runbook.md#certificates-due
      - alert: OncekeyClockOff
        expr: abs(oncekey_wall_clock_seconds - timestamp(oncekey_wall_clock_seconds)) > 2
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: the clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off"
          description: "Certificates may seem expired to this node."
          runbook: docs/runbook.md#clock-off
