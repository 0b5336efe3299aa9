# Alert rules for Prometheus. Load the file with `rule_files` in prometheus.yml, and scrape nodes started with
# `--metrics ADDRESS` as the job `kad-node`.
groups:
  - name: kad-node
    rules:
      - alert: KadNodeDown
        expr: up{job="kad-node"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Check that the node is running: 'systemctl status kad-node', or its log."
      - alert: KadNodeUnhealthy
        expr: kad_health_status == 3
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot do its work"
          description: "It cannot join its network, or its store fails. 'kad-node status' on that machine says which, and what to do."
      - alert: KadNodeOneReplica
        expr: kad_records_only_here > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} records are lost if {{ $labels.instance }} is lost"
          description: "No other node that answers holds them. Start the other nodes, add one, or raise --max-storage on them."
      - alert: KadNodeDegraded
        expr: kad_health_status == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The data of {{ $labels.instance }} lacks replicas"
          description: "Take no machine away now. 'kad-node status' on that machine says what is missing, and what to do."
      - alert: KadNodePinIncomplete
        expr: kad_pins_incomplete > 0
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} lacks chunks of {{ $value }} pinned files"
          description: "'kad-node file pin ls' shows their progress and errors. Start the nodes that hold them, or raise --max-storage."
      - alert: KadNodePinUnreadable
        expr: kad_pins_unreadable > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} pinned files of {{ $labels.instance }} cannot be read"
          description: "'kad-node file pin ls' names them. Start the nodes that do not answer, and delete no data directory."
      - alert: KadNodePeerUnreachable
        expr: kad_unreachable_nodes > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} storing nodes do not answer {{ $labels.instance }}"
          description: "'kad-node status' names them. Start them, or run 'kad-node admin forget ID' for one that is gone for good."
      - alert: KadNodeStoreNearlyFull
        expr: kad_storage_used_bytes > 0.9 * kad_storage_limit_bytes
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has used over 90 % of its space"
          description: "A full node refuses new data. Raise --max-storage, or add a node."
      - alert: KadNodeDiskFillsUp
        expr: predict_linear(kad_disk_free_bytes[6h], 3 * 86400) < 0 and predict_linear(kad_disk_free_bytes[30m], 3 * 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within three days"
          description: "The node refuses new data near a full disk. Make space, or add a node."
      - alert: KadNodeClockOff
        expr: abs(kad_clock_offset_seconds) > 60
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from its peers by {{ $value }} s"
          description: "Set the clock, for instance with NTP. Nodes refuse records of a clock that is ten minutes ahead."
      - alert: KadNodeRequestsFail
        expr: rate(kad_requests_failed_total[15m]) > 0.5 * rate(kad_requests_sent_total[15m]) and rate(kad_requests_sent_total[15m]) > 0.1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Half of the requests of {{ $labels.instance }} fail"
          description: "Check its network connection, and that no firewall blocks UDP."
      - alert: KadNodeRepublishesLate
        expr: kad_republish_delay_seconds > 21600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} republishes its leased records {{ $value | humanizeDuration }} late"
          description: "The node has no peers, or more leased records than its connection can republish in time. Check 'kad-node status', or move some records to another node."
