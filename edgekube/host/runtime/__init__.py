"""Runs containers and manages images on a node.

The kubelet builds a `ContainerSpec` (see `spec`) and passes it to a `ContainerRuntime` (see `base`). The
backend translates it into API calls, and returns container statuses, events and resource usage. Read `base`
first.

- `podman` is the default backend, and `docker` uses an existing Docker daemon.
- `engine` holds the HTTP and streaming code that both backends share.
- `registry` downloads images from registries.

The remaining modules read cgroup files, write CRI logs, and write image archives.
"""
