"""Writes kubeconfig files for CLI tests."""

import json


def write_kubeconfig(path, server):
    """Write a kubeconfig for the server URL, and return the `--kubeconfig` flag that selects it."""
    config = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}],
        "users": [{"name": "u", "user": {"token": "t"}}],
    }
    path.write_text(json.dumps(config))
    return f"--kubeconfig={path}"
