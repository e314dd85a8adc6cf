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

from attack.kinds import KINDS, LAB
from e2e.harness import LabCluster, eventually, running_lab
from e2e.manifests import sleeper
from edgekube.config.paths import AgentPaths

OUTCOMES = {"failed": "GOT THROUGH", "error": "NOT TRIED", "skipped": "NOT TRIED", "passed": "held"}
"""By pytest's words, the worst first."""


def pytest_terminal_summary(terminalreporter):
    """Print role, attack and outcome: of each attack on the lab, then of each kind."""
    results = [
        (report.nodeid.removeprefix("tests/"), word, getattr(report, "user_properties", ()))
        for outcome, word in OUTCOMES.items()
        for report in terminalreporter.stats.get(outcome, ())
    ]
    in_lab = [
        (*test.split("::test_"), word, notes)
        for test, word, notes in results
        if test.startswith("attack/") and "::test_" in test
    ]
    if not in_lab:
        return
    terminalreporter.section("attacks on the lab")
    for module, name, word, notes in in_lab:
        terminalreporter.write_line(f"   {LAB[Path(module).stem]:13} {name.replace('_', ' '):60} {word}")
        for label, value in notes:
            terminalreporter.write_line(f"{'':19} {label}: {value}")
    terminalreporter.section("kinds of attack")
    for number, (role, attack, *tests) in enumerate(KINDS, 1):
        word = next((word for test, word, _ in results if test.startswith(tuple(tests))), "NOT TRIED")
        terminalreporter.write_line(f"{number:2} {role:13} {attack:60} {word}")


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
