"""The Python types of Kubernetes API objects, which `make generate` writes from the published schemas."""
