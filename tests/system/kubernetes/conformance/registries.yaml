mirrors:
  # The mirror is mirror.py, which runs on the lab's client machine.
  "*":
    endpoint: ["http://10.50.0.250:5000"]
  # Some tests run a registry without TLS on their node, because containerd allows plain HTTP for localhost.
  localhost:5000:
    endpoint: ["http://localhost:5000"]
