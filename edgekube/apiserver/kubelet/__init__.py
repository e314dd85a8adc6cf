"""The kubelet's HTTP endpoints, which the API server serves because nodes only connect outward.

Read `endpoints` first. It requests a node's statistics with `reports`, and `metrics` converts them to
Prometheus metrics. `node_streams` and `pod_streams` handle the requests whose response is streamed from the
node. `ssh_streams` and `volume_streams` serve two subresources that Kubernetes does not have.
"""
