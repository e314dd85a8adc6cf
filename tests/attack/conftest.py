"""
Attacks on a lab, by each of four roles: a stolen board, a pod, a user of one namespace, a stranger on the LAN.

`make attack` prints role, attack and outcome. The victim is the namespace `shop`: a Secret, and a pod on node2.
"""

import base64
import secrets
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from e2e.harness import LabCluster, eventually, running_lab
from e2e.manifests import sleeper
from edgekube.app.paths import AgentPaths

ROLES = {
    "as_board": "stolen board", "test_stolen_board": "stolen board", "test_removed_board": "stolen board",
    "test_stolen_card": "stolen board", "test_decoding": "stolen board",
    "as_applicant": "joining", "test_joining": "joining", "test_enroll": "joining",
    "as_pod": "pod", "test_rooted_files": "pod",
    "as_user": "user", "test_privilege_escalation": "user", "test_pulled_images": "user", "test_cluster_ports": "user",
    "as_stranger": "stranger", "test_forged_sources": "stranger", "test_connections": "stranger",
}  # fmt: skip
"""Who attacks, by test module."""


def pytest_terminal_summary(terminalreporter):
    """Print what was tried and what came of it."""
    words = {"passed": "held", "failed": "GOT THROUGH", "error": "not tried: error"}
    terminalreporter.section("attacks")
    for outcome, word in words.items():
        for report in terminalreporter.stats.get(outcome, ()):
            module, _, name = report.nodeid.partition("::")
            role = ROLES.get(Path(module).stem, Path(module).stem)
            attack = name.rpartition("::")[2].removeprefix("test_").replace("_", " ")
            terminalreporter.write_line(f"{role:13} {word:12} {attack}")
            for label, value in getattr(report, "user_properties", ()):
                terminalreporter.write_line(f"{'':28} {label}: {value}")


@dataclass(frozen=True)
class Account:
    """Somebody who has a ServiceAccount's token and no kubeconfig."""

    cluster: LabCluster
    flags: tuple[str, ...]

    def kubectl(self, *words: str, stdin: str = "", timeout: float = 60) -> str:
        """Return what kubectl prints, errors included."""
        return self.cluster.kubectl(*self.flags, *words, stdin=stdin, check=False, timeout=timeout)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("attack"), name="ek-attack", nodes=2) as made:
        yield made


@pytest.fixture(scope="session")
def hidden(cluster):
    """The value of the victim's Secret."""
    value = secrets.token_hex(16)
    cluster.kubectl("create", "namespace", "shop")
    cluster.kubectl("-n", "shop", "create", "secret", "generic", "db", f"--from-literal=password={value}")
    run_pod(cluster, "shop", "till", "node2")
    return value


def run_pod(cluster, space, name, node, **more):
    """Run a pod on a node, which also shows that the cluster still works."""
    eventually(
        lambda: "default" in cluster.kubectl("-n", space, "get", "sa", "-o", "name"),
        f"{space} has its account",
    )
    manifest = sleeper(name, **more).replace("spec:\n", f"spec:\n  nodeName: {node}\n", 1)
    cluster.kubectl("-n", space, "apply", "-f", "-", stdin=manifest)
    cluster.kubectl("-n", space, "wait", "--for=condition=Ready", f"pod/{name}", "--timeout=90s", timeout=100)


@pytest.fixture
def works(cluster, hidden):
    """Run a pod on the other board and take it away: the cluster still does what it is for."""

    def check():
        run_pod(cluster, "shop", "proof", "node2")
        cluster.kubectl("-n", "shop", "delete", "pod", "proof", "--timeout=60s", timeout=70)

    return check


@pytest.fixture(scope="session")
def account(cluster, tmp_path_factory):
    """Make an account in a namespace of its own, with a cluster role there."""
    view = cluster.json("config", "view", "--raw", "--minify")["clusters"][0]["cluster"]
    authority = tmp_path_factory.mktemp("account") / "ca.crt"
    authority.write_bytes(base64.b64decode(view["certificate-authority-data"]))

    def make(name, role):
        cluster.kubectl("create", "namespace", name)
        cluster.kubectl("-n", name, "create", "serviceaccount", name)
        cluster.kubectl(
            "-n",
            name,
            "create",
            "rolebinding",
            name,
            f"--clusterrole={role}",
            f"--serviceaccount={name}:{name}",
        )
        token = cluster.kubectl("-n", name, "create", "token", name).strip()
        flags = (
            "--kubeconfig=/dev/null",
            f"--server={view['server']}",
            f"--certificate-authority={authority}",
        )
        return Account(cluster, (*flags, f"--token={token}", "--namespace", name))

    return make


@pytest.fixture(scope="session")
def mallory(account):
    """A user who may edit one namespace."""
    return account("mallory", "edit")


@pytest.fixture
def board(cluster):
    """Return a command's answer on node1, which was stolen, and its files."""
    paths = AgentPaths(cluster.lab.options.directory / "node1" / "agent")
    return paths, partial(cluster.lab.run, "node1")


def server_memory(cluster):
    """Return what the master's server process holds, in MiB."""
    lines = cluster.lab.run("master", ["ps", "-eo", "rss,args"]).stdout.splitlines()
    return max(int(line.split()[0]) for line in lines if "edgekube.cli.main server" in line) / 1024
