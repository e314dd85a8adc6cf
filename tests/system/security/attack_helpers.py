"""Helpers that run pods in the attacked lab, connect to its broker and measure the server's memory."""

from edgekube.config.paths import AgentPaths
from tests.support.e2e.manifests import sleeper
from tests.support.waiting import eventually


def run_pod(cluster, namespace, name, node, **more):
    """Run a pod on a node, which also shows that the cluster still works."""
    eventually(
        lambda: "default" in cluster.kubectl("-n", namespace, "get", "sa", "-o", "name"),
        f"namespace {namespace} has its default ServiceAccount",
    )
    manifest = sleeper(name, **more).replace("spec:\n", f"spec:\n  nodeName: {node}\n", 1)
    cluster.kubectl("-n", namespace, "apply", "-f", "-", stdin=manifest)
    cluster.kubectl(
        "-n", namespace, "wait", "--for=condition=Ready", f"pod/{name}", "--timeout=90s", timeout=100
    )


def server_memory(cluster):
    """Return the resident memory of the server process, in MiB."""
    lines = cluster.lab.run("server1", ["ps", "-eo", "rss,args"]).stdout.splitlines()
    return max(int(line.split()[0]) for line in lines if "edgekube.cli.main server" in line) / 1024


def assert_broker_refuses(cluster, credentials, *, alert, machine):
    """Check that the broker accepts node2's certificate but rejects these credentials.

    Args:
        cluster: The lab.
        credentials: The flags of mosquitto_sub that name a client certificate and its key, if any.
        alert: OpenSSL's text for the TLS alert that the broker must send.
        machine: The machine that connects.
    """
    paths = AgentPaths(cluster.lab.options.directory / "node2" / "agent")
    command = ["mosquitto_sub", "-h", cluster.lab.address("server1"), "-p", "8883", "-V", "5", "-d"]
    command += ["-E", "-W", "20", "-t", "#", "--cafile", str(paths.broker_authority)]
    valid = ["--cert", str(paths.broker_certificate), "--key", str(paths.key)]
    accepted = cluster.lab.run(machine, [*command, *valid])
    assert "received CONNACK (0)" in accepted.stdout, accepted
    refused = cluster.lab.run(machine, [*command, *credentials])
    assert "received CONNACK" not in refused.stdout
    # mosquitto_sub often reports only a lost connection, so OpenSSL's client reads the alert.
    address = f"{cluster.lab.address('server1')}:8883"
    handshake = cluster.lab.run(machine, ["openssl", "s_client", "-quiet", "-connect", address, *credentials])
    assert alert in handshake.stderr, handshake
