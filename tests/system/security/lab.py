"""Helpers that run pods in the attacked lab and measure the server's memory."""

from tests.support.e2e.manifests import sleeper
from tests.support.waiting import eventually


def run_pod(cluster, space, name, node, **more):
    """Run a pod on a node, which also shows that the cluster still works."""
    eventually(
        lambda: "default" in cluster.kubectl("-n", space, "get", "sa", "-o", "name"),
        f"{space} has its account",
    )
    manifest = sleeper(name, **more).replace("spec:\n", f"spec:\n  nodeName: {node}\n", 1)
    cluster.kubectl("-n", space, "apply", "-f", "-", stdin=manifest)
    cluster.kubectl("-n", space, "wait", "--for=condition=Ready", f"pod/{name}", "--timeout=90s", timeout=100)


def server_memory(cluster):
    """Return what the master's server process holds, in MiB."""
    lines = cluster.lab.run("master", ["ps", "-eo", "rss,args"]).stdout.splitlines()
    return max(int(line.split()[0]) for line in lines if "edgekube.cli.main server" in line) / 1024
