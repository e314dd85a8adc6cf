"""The kubelet's HTTP endpoints, answered by the API server, since nodes only dial out."""
