# Prometheus alerts for `herald sync kubernetes`. While it does not work, its instances keep their last state.
groups:
  - name: herald-sync
    rules:
      - alert: HeraldSyncIsOutdated
        expr: herald_sync_list_age_seconds > 900
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has not been able to list the Services of Kubernetes for 15 minutes."

      - alert: HeraldSyncIsNotRunning
        expr: max by (job) (herald_sync_active) == 0 or absent(herald_sync_active)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No replica of the Kubernetes sync has the lock."
