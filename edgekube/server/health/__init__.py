"""Computes the health of the fleet for `edgekube status`, the dashboards and Prometheus.

Start with `boards`. Its controller combines each Node with its pods and statistics into a Board, a read-only
object that summarizes the node's health. `workloads` and `volumes` do the same for failing workloads and for
local volumes. `remedies`, `workload_remedies` and `volume_plan` hold the text for each problem. `history` and
`interruptions` record how Boards change over time, and `history_recorder` saves these two to the disk. All
other state is kept only in memory.

`api_publisher` makes these objects available through the Kubernetes API, and `metrics` exports them to
Prometheus. `edgekube.server.dashboards` shows them.
"""
