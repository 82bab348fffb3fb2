# Alerts over what nodes tell Prometheus. docs/monitoring.md says what to do about each; alerts/tests.yml when each fires.
groups:
  - name: forebay
    rules:
      - alert: ForebayNodeDown
        expr: up{job="forebay"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: Its clients go on at other nodes. One of a group is replaced; see why with `forebay status` at another node.

      - alert: ForebayNoLease
        expr: forebay_node_lease == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} may not act as an owner"
          description: On all nodes this means that there is no majority of voters. What is cached is read on; changes, locks and new nodes wait.

      - alert: ForebaySourceDown
        expr: forebay_source_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.source }} does not answer {{ $labels.instance }}"
          description: What is cached is told for as long as the export's serve_stale says; everything else waits.

      # The slope, not the balance: a balance that is low and grows is fine, one that is high and drains is not.
      - alert: ForebayBudgetDrains
        expr: forebay_budget_hours_to_empty < 24
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The budget of {{ $labels.source }} is spent in {{ $value | humanize }} hours"
          description: Then the source answers at its baseline. `forebay doctor` says what spends it.

      - alert: ForebayCacheMisses
        expr: |
          sum by (instance) (rate(forebay_read_bytes_total{tier="source"}[15m]))
            / sum by (instance) (rate(forebay_read_bytes_total[15m])) > 0.5
            and
          sum by (instance) (rate(forebay_read_bytes_total{tier="source"}[15m])) > 10e6
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of what {{ $labels.instance }} serves comes from the source"
          description: The working set does not fit, or everything is read once. More nodes, larger disks, or `forebay warm` before the work begins.

      - alert: ForebayDiskLost
        expr: forebay_cache_store_degraded == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} caches in memory alone"
          description: Its disk failed. Replace the node.

      - alert: ForebayDamagedData
        expr: increase(forebay_cache_checksum_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A disk of {{ $labels.instance }} returns other data than was written"
          description: It was noticed, and fetched anew. A disk that goes on so should go.

      - alert: ForebayNoCopies
        expr: increase(forebay_backup_failures_total[30m]) > 0 unless increase(forebay_backup_copies_total[30m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Copies of the plane cannot be written to {{ $labels.to }}"
          description: After the loss of all nodes clients would have to mount anew. `forebay status` says why; most often the source squashes root.

      - alert: ForebayCertificate
        expr: forebay_certificate_days < 365
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value }} days"
          description: Nodes renew theirs by themselves, long before. Its log says why it cannot; without one it is none of the cluster's any more.

      - alert: ForebayOldClients
        expr: increase(forebay_nfs_wrong_version_total[10m]) > 0
        labels: { severity: info }
        annotations:
          summary: "Somebody tries to mount {{ $labels.instance }} with a version of NFS that it does not serve"
          description: Clients must mount with vers=4.2 or 4.1, or with vers=3 where that is on. The node's log has their addresses.
