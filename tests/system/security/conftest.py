"""
Attacks on a lab, by each of four roles: a stolen board, a pod, a user of one namespace, a stranger on the LAN.

`make system-test SUITE=security` prints role, attack and outcome. The victim is the namespace `shop`: a Secret, and a pod on node2.
"""

import base64
import secrets
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from edgekube.config.paths import AgentPaths
from tests.support.e2e.harness import LabCluster, running_lab
from tests.system.security.lab import run_pod

OUTCOMES = {"failed": "GOT THROUGH", "error": "NOT TRIED", "skipped": "NOT TRIED", "passed": "held"}
"""The label in the summary for each of pytest's outcomes, from worst to best."""
TESTS_BY_ATTACK = pytest.StashKey[dict[tuple[str, str], set[str]]]()
"""The node IDs of the selected tests, by the attacker and description in their `attack` markers."""


def pytest_collection_finish(session):
    tests_by_attack = session.config.stash.setdefault(TESTS_BY_ATTACK, {})
    for item in session.items:
        for marker in item.iter_markers("attack"):
            tests_by_attack.setdefault(marker.args, set()).add(item.nodeid)


def pytest_terminal_summary(terminalreporter, config):
    """Print the outcome of each attack on the lab, and then the worst outcome of each kind of attack."""
    results = [
        (report, label)
        for outcome, label in OUTCOMES.items()
        for report in terminalreporter.stats.get(outcome, ())
    ]
    in_lab = [
        (report, label) for report, label in results if report.nodeid.startswith("tests/system/security/")
    ]
    if all(report.skipped for report, _ in in_lab):
        return
    terminalreporter.section("attacks on the lab")
    for report, label in in_lab:
        path, _, name = report.nodeid.partition("::test_")
        attacker = Path(path).stem.removeprefix("test_")
        terminalreporter.write_line(f"   {attacker:14} {name:60} {label}".replace("_", " "))
        for key, value in report.user_properties:
            terminalreporter.write_line(f"{'':20} {key}: {value}")
    terminalreporter.section("kinds of attack")
    attacks = sorted(config.stash.get(TESTS_BY_ATTACK, {}).items())
    for number, ((attacker, description), tests) in enumerate(attacks, 1):
        label = next((label for report, label in results if report.nodeid in tests), "NOT TRIED")
        terminalreporter.write_line(f"{number:2} {attacker:14} {description:60} {label}")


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
