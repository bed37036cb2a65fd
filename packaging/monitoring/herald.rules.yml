# Prometheus alerts for herald. They expect one job per cluster, with a name that starts with "herald".
# See docs/operating.md for the scrape configuration.
groups:
  - name: herald
    rules:
      - alert: HeraldAgentDown
        expr: up{job=~"herald.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the agent at {{ $labels.instance }}."

      - alert: HeraldNoLeader
        expr: max by (job) (herald_raft_is_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader. Writes fail and DNS answers are stale."

      - alert: HeraldLeaderChangesOften
        expr: max by (job) (increase(herald_raft_leader_changes_total[15m])) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} changed more than five times in 15 minutes."

      - alert: HeraldRaftStopped
        expr: herald_raft_stopped == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Raft has stopped on {{ $labels.instance }}. Check the server's log for the cause."

      - alert: HeraldSnapshotsFail
        expr: increase(herald_raft_snapshot_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write snapshots, so its Raft log is growing. Check the server's log for the cause."

      - alert: HeraldDiskFull
        expr: herald_raft_log_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its Raft log because the disk is full."

      - alert: HeraldDiskLow
        expr: herald_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects new data, because only the reserve is left on its disk."

      - alert: HeraldServerUnhealthy
        expr: max by (job) (herald_autopilot_unhealthy_servers) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A server of {{ $labels.job }} is dead or behind. Run herald operator autopilot state."

      - alert: HeraldServerRemoved
        expr: max by (job) (herald_autopilot_removed_servers) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has removed dead servers, and survives fewer failures. Replace them, then run herald force-leave."

      - alert: HeraldBackupOverdue
        expr: time() - herald_backup_last_success_timestamp_seconds > 2 * (herald_backup_interval_seconds > 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has saved no snapshot for two intervals. Run herald doctor."

      - alert: HeraldMemberFailed
        expr: max by (job) (herald_gossip_members{pool="lan",status="failed"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has failed members. Restart them or run herald force-leave."

      - alert: HeraldCatalogNearlyFull
        expr: max by (job) (herald_catalog_bytes / (herald_catalog_max_bytes > 0)) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The catalog of {{ $labels.job }} uses more than 80% of limits.catalog_max_bytes."

      - alert: HeraldKeysNearlyFull
        expr: max by (job) (herald_kv_bytes / (herald_kv_max_bytes > 0)) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The KV store of {{ $labels.job }} uses more than 80% of limits.kv_max_bytes."

      - alert: HeraldAgentProblem
        expr: max by (job, kind) (herald_agent_problems) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An agent of {{ $labels.job }} reports a problem of the kind {{ $labels.kind }}. Run herald status."

      - alert: HeraldSyncFailing
        expr: rate(herald_local_sync_failures_total[5m]) > 0 or herald_local_sync_refused > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot sync its registrations to the catalog."

      - alert: HeraldAclReplicationFailing
        expr: max by (job) (herald_acl_replication_failing) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot replicate tokens from the primary datacenter. Run herald status."

      - alert: HeraldDnsFailing
        expr: |
          sum by (job, instance) (rate(herald_dns_answers_total{rcode="2"}[5m]))
            / sum by (job, instance) (rate(herald_dns_answers_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} answers more than 5% of DNS queries with SERVFAIL."

      - alert: HeraldDnsStale
        expr: sum by (job, instance) (rate(herald_dns_stale_answers_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is serving stale DNS answers because it has no contact with a leader."

      - alert: HeraldDnsOverloaded
        expr: |
          sum by (job, instance) (rate(herald_dns_shed_total[2m]))
            + sum by (job, instance) (rate(herald_dns_kernel_drops_total[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and is dropping DNS queries."

      - alert: HeraldCertificateExpiring
        expr: herald_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.protocol }} certificate of {{ $labels.instance }} expires within 14 days, or has expired."

      - alert: HeraldCaExpiring
        expr: herald_tls_ca_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The CA for {{ $labels.protocol }} at {{ $labels.instance }} expires within 30 days, or has expired."

      - alert: HeraldCertificateRenewalFailed
        expr: increase(herald_tls_renewals_failed_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has refused its changed TLS files for {{ $labels.protocol }}, and may not work with them after a restart."
