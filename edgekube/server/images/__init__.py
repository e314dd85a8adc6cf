"""Stores the images that users push to a server, and serves them to nodes.

A PushedImage object records each tag, and Debian's docker-registry stores the manifests and layers. Read
`service` first, which assembles the package. `gateway` receives the requests that the API server has
authorized, and passes them to the registry, which `process` starts on demand. `storage` verifies the
registry's files and deletes those that no PushedImage needs. `replication` copies images between servers.
`deltas` creates the binary differences that nodes download instead of whole layers.
"""
