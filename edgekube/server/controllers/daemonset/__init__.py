"""The DaemonSet controller, which runs one pod on every eligible node.

`controller` reads the caches and applies the changes that `plan` decides on. `daemon_pods` determines which
nodes are eligible and builds their pods. Start with `plan`.
"""
