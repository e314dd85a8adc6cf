"""The kubelet's HTTP endpoints, which the API server serves because nodes only connect outward.

Read `endpoints` first. It builds responses from the data that nodes have reported, and uses `metrics` to
convert statistics. `node_streams` and `pod_streams` handle the requests that need a live stream from the
node.
"""
