"""The kubelet's HTTP endpoints, which the API server serves because nodes only connect outward.

Read `endpoints` first. It requests a node's statistics with `reports`, and `metrics` converts them to
Prometheus metrics. `node_streams` and `pod_streams` handle the requests whose response is streamed from the
node. `ssh_streams` serves `nodes/ssh`, which Kubernetes does not have.
"""
