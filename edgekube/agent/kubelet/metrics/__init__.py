"""Builds the detailed statistics that the kubelet's metrics endpoints serve.

The periodic summary that `agent.kubelet.status.stats` sends to the server is kept small. The details are
collected only when a client requests a page such as `/metrics/cadvisor`. Read `report` first. It extends the
summary with the fields that the page needs, and takes them from `activity`, `containers` and `storage`. The
process that received the request converts the report to Prometheus' format with `apiserver.kubelet.metrics`.
"""
