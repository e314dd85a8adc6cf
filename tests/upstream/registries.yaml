# Tests run a registry without TLS on their node, and count on containerd's trust in localhost.
mirrors:
  localhost:5000:
    endpoint: ["http://localhost:5000"]
