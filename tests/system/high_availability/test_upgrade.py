"""Upgrades a cluster one machine at a time while clients use it.

The cluster starts at the commit that tests/support/baseline.py names. During the upgrade, the old and new
versions of the server, the agent and the CLI all run against each other.
"""

import json
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import psutil
import pytest

from tests.support.baseline import previous_commit
from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.e2e.servers import CORE, ControlPlane
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.system.high_availability.history import longest_gap, violations
from tests.system.high_availability.workload import Workload

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
MACHINES = ("server1", "server2", "server3", "node1", "node2")
CURRENT = BIN / "edgekube"
# Without the first separator, kubectl would parse the stream as JSON.
MANIFESTS = """---
{apiVersion: v1, kind: Secret, metadata: {name: NAME}, stringData: {index.html: NAME}}
---
{apiVersion: v1, kind: Service, metadata: {name: NAME}, spec: {selector: {app: NAME}, ports: [{port: 8080}]}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: NAME}
spec:
  selector: {matchLabels: {app: NAME}}
  template:
    metadata: {labels: {app: NAME}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: page, secret: {secretName: NAME}}]
      containers: [{name: c, image: IMAGE, command: [httpd, -f, -p, "8080", -h, /w], volumeMounts: [{name: page, mountPath: /w}]}]
""".replace("IMAGE", IMAGE)  # noqa: E501
CLI_COMMANDS = (
    "get pods,nodes -o wide",
    "get all -o yaml",
    "get boards",
    "logs node2 --tail=1",
    "admin etcd list",
    "token list",
)


@pytest.fixture
def previous(tmp_path, monkeypatch):
    """Install the previous version, and return the path of its `edgekube` program.

    It gets its own virtual environment, which shares the libraries of the current one.
    """
    monkeypatch.setenv("PYTHONSAFEPATH", "1")  # Otherwise `python -m edgekube...` imports the working tree.
    source = tmp_path / "source"
    home = tmp_path / "previous"
    source.mkdir()
    archive = subprocess.check_output(["git", "archive", previous_commit()], cwd=REPO_ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=source, check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home], check=True)
    (next(home.glob("lib/*/site-packages")) / "shared.pth").write_text(sysconfig.get_path("purelib"))
    subprocess.run(
        [home / "bin/python", "-m", "pip", "install", "--quiet", "--no-compile", source], check=True
    )
    assert str(home) in subprocess.check_output(
        [home / "bin/python", "-c", "import edgekube; print(edgekube)"], text=True
    )
    return home / "bin/edgekube"


@pytest.fixture
def control_plane(tmp_path, previous):
    for name in MACHINES:
        (tmp_path / f"{name}-program").symlink_to(previous)
    programs = {name: (str(tmp_path / f"{name}-program"),) for name in MACHINES}
    with running_lab(tmp_path, name="versions", servers=3, nodes=2, programs=programs) as cluster:
        control_plane = ControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.start_pods()
        yield control_plane


def install(control_plane, machine, program):
    """Replace a machine's program and restart its service, as a package upgrade does."""
    (link,) = map(Path, control_plane.lab.programs[machine])
    link.unlink()
    link.symlink_to(program)
    children = psutil.Process(control_plane.lab.machine(machine).handle.pid).children()
    (service,) = [each for each in children if str(link) in each.cmdline()]
    service.terminate()
    service.wait(60)
    control_plane.wait_healthy()
    control_plane.wait_logs()


def check_application(control_plane, program, name):
    """Run an application on both nodes, reach it from both, and remove it."""

    def run(args, *, stdin="", check=True):
        completed = control_plane.tools.run([str(program), *args.split()], stdin=stdin, timeout=180)
        assert not (check and completed.returncode), f"{name}: {args}: {completed.stderr}"
        return completed.stdout

    print(f"{time.strftime('%T')} {name}, the leader is {control_plane.leader()}", flush=True)
    run("apply -f -", stdin=MANIFESTS.replace("NAME", name))
    eventually(
        lambda: (
            (control_plane.attempt("", f"/apis/apps/v1/namespaces/default/daemonsets/{name}") or {})
            .get("status", {})
            .get("numberReady")
            == 2
        ),
        f"{name} runs",
        120,
    )
    for node in control_plane.lab.names:
        fetch = f"exec {node} -- wget -qO- http://{name}:8080/"
        eventually(lambda fetch=fetch: run(fetch, check=False) == name, f"{node} reaches {name}")
        for server in control_plane.names:
            for path in (
                f"/apis/metrics.k8s.io/v1beta1/nodes/{node}",
                f"/api/v1/nodes/{node}/proxy/stats/summary",
            ):
                eventually(
                    lambda server=server, path=path: control_plane.attempt(server, path),
                    f"{server} serves {path}",
                    120,
                )
    for command in CLI_COMMANDS:
        run(command)
    assert {item["kind"] for item in json.loads(run("get pods -o json"))["items"]} == {"Pod"}
    run("delete -f -", stdin=MANIFESTS.replace("NAME", name))
    eventually(
        lambda: (control_plane.attempt("", f"{CORE}/pods?labelSelector=app={name}") or {}).get("items") == [],
        f"{name} is gone",
    )


def test_rolling_upgrade_under_load_loses_no_write_and_restarts_no_container(control_plane, previous):
    install(control_plane, "node1", CURRENT)
    check_application(control_plane, CURRENT, "old-servers")
    with Workload(control_plane).running() as workload:
        last = control_plane.leader()
        for name in [name for name in control_plane.names if name != last]:
            install(control_plane, name, CURRENT)
        check_application(control_plane, previous, "old-leader")
        install(control_plane, last, CURRENT)
        check_application(control_plane, previous, "new-servers")
        downgraded = control_plane.leader()
        install(control_plane, downgraded, previous)
        check_application(control_plane, CURRENT, "old-follower")
        install(control_plane, downgraded, CURRENT)
        install(control_plane, "node2", CURRENT)
    history = workload.history
    print(
        f"{len(history.revisions)} writes; logs -f broke {len(workload.log_breaks)}x in 5 restarts of servers"
    )
    for client, times in history.response_times.items():
        print(f"longest gap, {client}: {longest_gap(times)[0]:.1f} s")
    assert not violations(history), "\n".join(violations(history))
    assert control_plane.containers() == control_plane.first_containers
    assert len(workload.log_breaks) <= 5
