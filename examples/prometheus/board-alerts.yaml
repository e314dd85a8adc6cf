# Alert rules for the health of nodes and workloads, as values for the Helm charts kube-prometheus-stack and prometheus.
# The metrics come from the API server, which both charts scrape by default. See docs/how-to/prometheus.md.

# kube-prometheus-stack reads this key.
additionalPrometheusRulesMap:
  edgekube-boards: &rules
    groups:
      - name: edgekube-boards
        rules:
          # The label "reason" names the problem, such as Offline, ImageNotFound or BackupFailed.
          - alert: EdgekubeFailure
            expr: max by (reason, kind, subject_namespace, name, docs) (edgekube_problem{severity="Critical"})
            for: 5m
            labels:
              severity: critical
            annotations: &problem
              summary: "{{ $labels.kind }} {{ $labels.name }} has the problem {{ $labels.reason }}."
              description: "Run edgekube status to see the remedy, or read {{ $labels.docs }}."
          - alert: EdgekubeWarning
            expr: max by (reason, kind, subject_namespace, name, docs) (edgekube_problem{severity="Warning"})
            for: 15m
            labels:
              severity: warning
            annotations: *problem
          - alert: EdgekubeStateUnknown
            expr: max(edgekube_problem{reason="ChecksPending"}) or absent(edgekube_node_info)
            for: 5m
            labels:
              severity: critical
            annotations:
              summary: No server provides a complete list of problems.
              description: Run edgekube status to find the cause.
          # Short voltage drops end before EdgekubeWarning fires, but they can still damage the SD card.
          - alert: BoardVoltageDrops
            expr: max by (node) (increase(edgekube_node_under_voltage_total[1h])) >= 3
            labels:
              severity: warning
            annotations:
              summary: "The supply voltage of node {{ $labels.node }} dropped repeatedly in the last hour."
              description: Use a stronger power supply or a shorter cable.
          - alert: BoardWritesHeavily
            expr: max by (node) (increase(edgekube_node_flash_written_bytes_total[1d])) > 20e9
            labels:
              severity: info
            annotations:
              summary: "Node {{ $labels.node }} wrote more than 20 GB to its disk in one day."
              description: This wears out an SD card. Move the volumes of busy pods to an SSD.

# The chart prometheus reads this key.
serverFiles:
  alerting_rules.yml: *rules
