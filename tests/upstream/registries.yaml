mirrors:
  # mirror.py, on the lab's client.
  "*":
    endpoint: ["http://10.50.0.250:5000"]
  # Tests run a registry without TLS on their node, and count on containerd's trust in localhost.
  localhost:5000:
    endpoint: ["http://localhost:5000"]
