"""Builds and reports the node's status and resource usage.

Start with `node_status`, which assembles the Node object and reports it when it changes. Its inputs come from
the modules `allocatable`, `network_state`, `hardware`, `health_conditions`, `preflight_conditions`
(the node's prerequisites) and `budget` (daily limits for traffic and disk writes). Separately, `stats`
reports the resource usage of the node and its pods.
"""
