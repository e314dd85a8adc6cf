"""The Kubernetes API of one board, on its loopback address: for root, with or without a server."""
