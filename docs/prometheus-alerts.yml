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
        expr: kad_healthy == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot do its work"
          description: "It has no peers, its store refuses records, or its disk is nearly full. 'kad-node status' on that machine says which, and what to do."
      - alert: KadNodeDiskFillsUp
        expr: predict_linear(kad_disk_free_bytes[6h], 3 * 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within three days"
          description: "Make space, or lower max_storage in the config file of the node."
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
          summary: "{{ $labels.instance }} renews its own records {{ $value | humanizeDuration }} late"
          description: "The node has more pinned records than its connection can renew in time. Pin some of them on another node."
