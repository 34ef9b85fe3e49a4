# Alert rules for Prometheus. Add this file to `rule_files`.
groups:
  - name: qsfs
    rules:
      - alert: QsfsCritical
        expr: max without (instance) (qsfs_cluster_finding{severity="critical"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.name }} {{ $labels.subject }}; see `qsfs status` and `qsfs explain {{ $labels.name }}`"
      - alert: QsfsWarning
        expr: max without (instance) (qsfs_cluster_finding{severity="warning"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} {{ $labels.subject }}; see `qsfs status` and `qsfs explain {{ $labels.name }}`"
      - alert: QsfsNoLeader
        expr: absent(qsfs_raft_is_leader == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No metadata node leads, so nothing is committed; see `qsfs metad members`"
      - alert: QsfsProcessDown
        expr: up == 0 and on (job, instance) last_over_time(qsfs_build_info[1d])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer; see its log"
      - alert: QsfsDataAtRisk
        expr: qsfs_mount_at_risk_age_seconds > 20 * 60
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Data of {{ $labels.volume }} has been only on {{ $labels.instance }} for {{ $value | humanizeDuration }}; run `qsfs sync` there"
      - alert: QsfsMountDown
        expr: qsfs_mount_up == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The mount of {{ $labels.volume }} on {{ $labels.instance }} does not answer; see the log of that pod"
      - alert: QsfsS3ServerErrors
        # 501 is the answer to clients that try a feature which the gateway does not offer.
        expr: >-
          sum without (status) (rate(qsfs_s3_responses_total{status=~"5..",status!="501"}[5m]))
          / sum without (status) (rate(qsfs_s3_responses_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "S3 gateway {{ $labels.instance }} fails {{ $value | humanizePercentage }} of requests; see its log"
      - alert: QsfsBackendFillsUp
        expr: qsfs_backend_free_bytes / (qsfs_backend_free_bytes + qsfs_backend_used_bytes) < 0.1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Backend {{ $labels.backend }} is 90 % full; add a disk with `qsfs backend attach`"
      - alert: QsfsDiskErrors
        expr: increase(qsfs_disk_errors_total[1h]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "A disk of {{ $labels.instance }} has errors; see the log of the agent"
      - alert: QsfsScrubOverdue
        expr: time() - qsfs_backend_scrub_timestamp_seconds > 37 * 86400 and qsfs_backend_healthy == 1
        for: 7d
        labels: { severity: warning }
        annotations:
          summary: "Backend {{ $labels.backend }} has had no complete scrub for weeks; see `qsfs scrub status`"
