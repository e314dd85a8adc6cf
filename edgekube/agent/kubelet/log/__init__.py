"""Store, rotate and read container logs, and serve the node's own logs.

The container runtime writes logs into the directories that `pod_logs` creates, and `files` rotates them. To
see how `kubectl logs` is served, start with `container_log`, which parses the files with `reader`.
`node_logs` serves /var/log and the journal.
"""
