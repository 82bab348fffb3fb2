# Prometheus alerts for Forebay. docs/monitoring.md has a runbook for each, and tests.yml tests them.
groups:
  - name: forebay
    rules:
      - alert: ForebayNodeDown
        expr: up{job="forebay"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaynodedown
          summary: "{{ $labels.instance }} is unreachable"
          description: If the node is down, its clients have failed over. Run `forebay status` on another node. An Auto Scaling group replaces a failed instance.

      - alert: ForebayNoLease
        expr: forebay_node_lease == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/monitoring.md#forebaynolease
          summary: "{{ $labels.instance }} has no node lease"
          description: The node owns no files and executes no mutations. If all nodes are affected, the cluster has no quorum. Reads continue, while mutations, locks and joins wait.

      - alert: ForebaySourceDown
        expr: forebay_source_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook: docs/monitoring.md#forebaysourcedown
          summary: "Source {{ $labels.source }} is unreachable from {{ $labels.instance }}"
          description: Cached data is served for as long as the export's serve_stale allows. All other calls wait.

      # Alerts on the rate of change, because a low balance that grows is harmless and a high one that falls is not.
      - alert: ForebayBudgetDrains
        expr: forebay_budget_hours_to_empty < 24
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaybudgetdrains
          summary: "The budget of {{ $labels.source }} runs out in {{ $value | humanize }} hours"
          description: The source then slows to its baseline rate. `forebay doctor` shows what spends the budget.

      - alert: ForebayCacheMisses
        expr: |
          sum by (instance) (rate(forebay_read_bytes_total{tier="source"}[15m]))
            / sum by (instance) (rate(forebay_read_bytes_total[15m])) > 0.5
            and
          sum by (instance) (rate(forebay_read_bytes_total{tier="source"}[15m])) > 10e6
        for: 30m
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaycachemisses
          summary: "{{ $value | humanizePercentage }} of the bytes that {{ $labels.instance }} serves come from the source"
          description: The working set does not fit, or each file is read only once. Add nodes or larger disks, or run `forebay warm` before the workload starts.

      - alert: ForebayDiskLost
        expr: forebay_cache_store_degraded == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaydisklost
          summary: "The NVMe store of {{ $labels.instance }} is unusable"
          description: The node caches without that disk. Its log names the error. Repair the disk or replace the node.

      - alert: ForebayDamagedData
        expr: increase(forebay_cache_checksum_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaydamageddata
          summary: "A chunk on the disk of {{ $labels.instance }} failed its checksum"
          description: The node fetched the chunk again, and no client received corrupt data. Replace the disk if this recurs.

      - alert: ForebayNoCopies
        expr: increase(forebay_backup_failures_total[30m]) > 0 unless increase(forebay_backup_copies_total[30m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaynocopies
          summary: "Metadata backups to {{ $labels.to }} are failing"
          description: Without a backup, clients must remount after the loss of all nodes. `forebay status` on the leader shows the error. Usually the source squashes root.

      - alert: ForebayCertificate
        expr: forebay_certificate_days < 365
        for: 1h
        labels: { severity: warning }
        annotations:
          runbook: docs/monitoring.md#forebaycertificate
          summary: "The cluster certificate of {{ $labels.instance }} expires in {{ $value }} days"
          description: Automatic renewal is failing, and the node's log gives the reason. After the expiry, peers reject the node.

      - alert: ForebayOldClients
        expr: increase(forebay_nfs_wrong_version_total[10m]) > 0
        labels: { severity: info }
        annotations:
          runbook: docs/monitoring.md#forebayoldclients
          summary: "{{ $labels.instance }} refused a client with an unsupported NFS version"
          description: Mount with vers=4.2 or vers=4.1, or with vers=3 where it is enabled. The node's log has the client's address.

      - alert: ForebayProblem
        expr: forebay_problems{severity="critical"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          runbook: docs/monitoring.md#forebayproblem
          summary: "{{ $labels.instance }} has the problem {{ $labels.problem }}"
          description: "`forebay status` on any node shows the cause and the remedy."
