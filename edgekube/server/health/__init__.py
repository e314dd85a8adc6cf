"""Computes the health of the fleet for `edgekube status`, the dashboards, Prometheus and the alerts.

Start with `monitor`, which runs each `check` and keeps the one list of problems. `list_plan` folds effects
into their causes. `boards` combines each Node with its pods and statistics into a Board, a read-only object
that summarizes the node's health. `workloads`, `volumes` and `servers` find the problems of their subjects.
The `*_failures` modules diagnose single pods, and `edgekube.server.checks` covers all other kinds of objects.
`history` and `interruptions` record how Boards change over time, and `history_recorder` saves these two to
the disk. All other state is kept only in memory.

`api_publisher` makes these objects available through the Kubernetes API, and `metrics` exports them to
Prometheus. `edgekube.server.dashboards` shows them.
"""
