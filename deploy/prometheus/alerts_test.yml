# promtool test rules alerts_test.yml
rule_files:
  - alerts.yml
evaluation_interval: 15s

tests:
  - name: an alarm alerts once for all nodes, and only if it lasts
    interval: 15s
    input_series:
      - { series: 'oncekey_alarm{job="oncekey",instance="n1",alarm="quorum_lost",severity="page"}', values: '0x4 1x2 0x4 1x60' }
      - { series: 'oncekey_alarm{job="oncekey",instance="n2",alarm="quorum_lost",severity="page"}', values: '0x12 1x60' }
      - { series: 'oncekey_alarm{job="oncekey",instance="n3",alarm="quorum_lost",severity="page"}', values: '0x80' }
      - { series: 'oncekey_alarm{job="oncekey",instance="n1",alarm="majority_in_one_failure_domain",severity="ticket"}', values: '1x80' }
    alert_rule_test:
      - { eval_time: 105s, alertname: OncekeyPage }
      - { eval_time: 9m, alertname: OncekeyTicket }
      - eval_time: 5m
        alertname: OncekeyPage
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey, alarm: quorum_lost }
            exp_annotations:
              summary: "oncekey: quorum lost"
              description: "`oncekey cluster status` and the status page have the details."
              runbook: docs/operate/runbook.md#quorum-lost
      - eval_time: 11m
        alertname: OncekeyTicket
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, alarm: majority_in_one_failure_domain }
            exp_annotations:
              summary: "oncekey: majority in one failure domain"
              description: "`oncekey cluster status` and the status page have the details."
              runbook: docs/operate/runbook.md#majority-in-one-failure-domain

  - name: one node does not answer, and later none does
    interval: 1m
    input_series:
      - { series: 'up{job="oncekey",instance="n1"}', values: '0x20' }
      - { series: 'up{job="oncekey",instance="n2"}', values: '1x12 0x7' }
    alert_rule_test:
      - { eval_time: 9m, alertname: OncekeyScrapeFails }
      - { eval_time: 11m, alertname: OncekeyClusterUnreachable }
      - eval_time: 11m
        alertname: OncekeyScrapeFails
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: n1 does not answer Prometheus"
              description: "What only this node sees is not reported."
              runbook: docs/operate/runbook.md#scrape-fails
      - eval_time: 15m
        alertname: OncekeyClusterUnreachable
        exp_alerts:
          - exp_labels: { severity: page, job: oncekey }
            exp_annotations:
              summary: "oncekey: no node answers"
              description: "The cluster may be down, and no alarm arrives."
              runbook: docs/operate/runbook.md#scrape-fails

  - name: a clock that is wrong
    interval: 15s
    input_series:
      - { series: 'oncekey_wall_clock_seconds{job="oncekey",instance="n1"}', values: '30+15x120' }
      - { series: 'oncekey_wall_clock_seconds{job="oncekey",instance="n2"}', values: '0+15x120' }
    alert_rule_test:
      - { eval_time: 1m, alertname: OncekeyClockSkew }
      - eval_time: 5m
        alertname: OncekeyClockSkew
        exp_alerts:
          - exp_labels: { severity: ticket, job: oncekey, instance: n1 }
            exp_annotations:
              summary: "oncekey: the clock of n1 is 30s off"
              description: "Certificates may seem expired to this node."
              runbook: docs/operate/runbook.md#clock-skew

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
              runbook: docs/operate/runbook.md#backup-overdue
