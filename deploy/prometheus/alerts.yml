# Alerts of an Oncekey cluster. `severity: page` needs a person now, `ticket` can wait for the
# morning.
# docs/operate/runbook.md says what to do. Test: promtool test rules alerts_test.yml
groups:
  # The nodes decide what is wrong. These rules only wait until an alarm has lasted, so that an
  # election or a restart wakes nobody. Every node lists the alarms of the whole cluster, and one
  # node is enough.
  - name: oncekey-alarms
    rules:
      - alert: OncekeyPage
        expr: max by (job, alarm, severity) (oncekey_alarm{severity="page"}) > 0
        for: 1m
        annotations: &alarm
          summary: '{{ $labels.job }}: {{ $labels.alarm | reReplaceAll "_" " " }}'
          description: "`oncekey cluster status` and the status page have the details."
          runbook: 'docs/operate/runbook.md#{{ $labels.alarm | reReplaceAll "_" "-" }}'
      - alert: OncekeyTicket
        expr: max by (job, alarm, severity) (oncekey_alarm{severity="ticket"}) > 0
        for: 10m
        annotations: *alarm

  # Alerts for what no node can know.
  - name: oncekey-from-outside
    rules:
      - alert: OncekeyClusterUnreachable
        expr: max by (job) (up{job=~"oncekey.*"}) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }}: no node answers"
          description: "The cluster may be down, and no alarm arrives."
          runbook: docs/operate/runbook.md#scrape-fails
      # If the node is down, the others raise an alarm about it.
      - alert: OncekeyScrapeFails
        expr: up{job=~"oncekey.*"} == 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} does not answer Prometheus"
          description: "What only this node sees is not reported."
          runbook: docs/operate/runbook.md#scrape-fails
      # Nodes do not know the schedule. This is three times the interval of
      # deploy/systemd/oncekey-backup.timer; change both together.
      - alert: OncekeyBackupOverdue
        expr: time() - max by (job) (oncekey_last_backup_timestamp_seconds) > 3 * 3600
        for: 1h
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: {{ if gt $value 1e9 }}there is no backup{{ else }}the last backup is {{ $value | humanizeDuration }} old{{ end }}"
          description: "If all nodes are lost, all changes since the last backup are lost."
          runbook: docs/operate/runbook.md#backup-overdue
      # Nodes compare their clocks only with each other, so they do not notice it if all are wrong.
      - alert: OncekeyClockSkew
        expr: abs(oncekey_wall_clock_seconds - timestamp(oncekey_wall_clock_seconds)) > 2
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.job }}: the clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off"
          description: "Certificates may seem expired to this node."
          runbook: docs/operate/runbook.md#clock-skew
