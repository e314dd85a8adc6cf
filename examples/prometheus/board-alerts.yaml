# Alert rules for the health of nodes and workloads, as values for the Helm charts kube-prometheus-stack and prometheus.
# The metrics come from the API server, which both charts scrape by default. See docs/how-to/prometheus.md.

# kube-prometheus-stack reads this key.
additionalPrometheusRulesMap:
  edgekube-boards: &rules
    groups:
      - name: edgekube-boards
        rules:
          # The label "type" names the problem, such as Offline, UnderVoltage, FlashWorn or DiskErrors.
          - alert: BoardProblem
            expr: max by (node, type, remedy) (edgekube_node_problem{severity="Critical"}) == 1
            for: 5m
            labels:
              severity: critical
            annotations: &problem
              summary: "Node {{ $labels.node }} has the problem {{ $labels.type }}."
              description: "{{ $labels.remedy }}"
          - alert: BoardWarning
            expr: max by (node, type, remedy) (edgekube_node_problem{severity="Warning"}) == 1
            for: 15m
            labels:
              severity: warning
            annotations: *problem
          - alert: WorkloadProblem
            expr: >-
              max by (workload_namespace, workload, type, remedy)
              (edgekube_workload_problem{severity!="Autonomous"}) == 1
            for: 15m
            labels:
              severity: warning
            annotations:
              summary: "{{ $labels.workload_namespace }}/{{ $labels.workload }} has the problem {{ $labels.type }}."
              description: "{{ $labels.remedy }}"
          - alert: VolumeDataUnavailable
            expr: max by (claim_namespace, claim, type, remedy) (edgekube_volume_problem{severity="Critical"}) == 1
            for: 5m
            labels:
              severity: critical
            annotations: &volume
              summary: "Volume {{ $labels.claim_namespace }}/{{ $labels.claim }} has the problem {{ $labels.type }}."
              description: "{{ $labels.remedy }}"
          # This covers stale standby copies, and backups that have failed or are overdue.
          - alert: VolumeAtRisk
            expr: max by (claim_namespace, claim, type, remedy) (edgekube_volume_problem{severity="Warning"}) == 1
            for: 15m
            labels:
              severity: warning
            annotations: *volume
          # Short voltage drops end before BoardProblem fires, but they can still damage the SD card.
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
