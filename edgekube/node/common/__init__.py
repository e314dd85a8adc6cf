"""Settings and small definitions that all parts of the kubelet share.

The package contains the kubelet's configuration, container labels, the paths of pod files, the event
recorder, and functions that read pod specs. Start with `config`.
"""
