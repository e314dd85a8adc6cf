"""Provides the lab that the security tests attack, and prints a summary of the attacks.

There are four attackers: a stolen board, a hostile pod, a user with one namespace, and a host on the LAN. The
victim is the namespace `shop`, which has a Secret and a pod on node2.

`make system-test SUITE=security` prints the attacker, the attack and the outcome of each test.
"""

import base64
import secrets
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from edgekube.config.paths import AgentPaths
from tests.support.e2e.harness import LabCluster, running_lab
from tests.system.security.attack_helpers import run_pod

OUTCOMES = {"failed": "NOT BLOCKED", "error": "NOT TRIED", "skipped": "NOT TRIED", "passed": "blocked"}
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
    """A kubectl user who has only a ServiceAccount token and no kubeconfig."""

    cluster: LabCluster
    flags: tuple[str, ...]

    def kubectl(self, *args: str, stdin: str = "", timeout: float = 60) -> str:
        """Run kubectl as this account, and return its output including errors."""
        return self.cluster.kubectl(*self.flags, *args, stdin=stdin, check=False, timeout=timeout)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("attack"), name="ek-attack", nodes=2) as lab_cluster:
        yield lab_cluster


@pytest.fixture(scope="session")
def victim_secret(cluster):
    """Create the victim's namespace, Secret and pod, and return the Secret's value."""
    value = secrets.token_hex(16)
    cluster.kubectl("create", "namespace", "shop")
    cluster.kubectl("-n", "shop", "create", "secret", "generic", "db", f"--from-literal=password={value}")
    run_pod(cluster, "shop", "till", "node2")
    return value


@pytest.fixture
def assert_cluster_works(cluster, victim_secret):
    """Return a function that checks that the cluster can still run and delete a pod on node2."""

    def check():
        run_pod(cluster, "shop", "proof", "node2")
        cluster.kubectl("-n", "shop", "delete", "pod", "proof", "--timeout=60s", timeout=70)

    return check


@pytest.fixture(scope="session")
def account(cluster, tmp_path_factory):
    """Return a function that creates a namespace and an account with a ClusterRole bound in it."""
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
    """Return an account that has the `edit` role in one namespace."""
    return account("mallory", "edit")


@pytest.fixture
def board(cluster):
    """Return the agent's paths on the stolen node1, and a function that runs a command there."""
    paths = AgentPaths(cluster.lab.options.directory / "node1" / "agent")
    return paths, partial(cluster.lab.run, "node1")
