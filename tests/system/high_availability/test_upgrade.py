"""
A cluster of the commit $PREVIOUS (by default the last but one) is upgraded machine by machine while clients work.

On the way every version of server, agent and command line meets the other.
"""

import contextlib
import json
import os
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import psutil
import pytest

from tests.support.e2e.harness import BIN, IMAGE, running_lab
from tests.support.e2e.servers import CORE, Masters
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually
from tests.system.high_availability.faults import small_disk
from tests.system.high_availability.history import silence, violations
from tests.system.high_availability.workload import Workload

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
MACHINES = ("master", "master2", "master3", "node1", "node2")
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
""".replace("IMAGE", IMAGE)
VERBS = (
    "get pods,nodes -o wide",
    "get all -o yaml",
    "get boards",
    "logs node2 --tail=1",
    "etcd member-list",
    "token list",
)


@pytest.fixture
def previous(tmp_path, monkeypatch):
    """The earlier package's program, in an environment of its own that shares our libraries."""
    monkeypatch.setenv("PYTHONSAFEPATH", "1")  # Or `python -m edgekube…` would find the work tree.
    source = tmp_path / "source"
    home = tmp_path / "previous"
    source.mkdir()
    archive = subprocess.check_output(
        ["git", "archive", os.environ.get("PREVIOUS") or "HEAD~1"], cwd=REPO_ROOT
    )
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
def masters(tmp_path, previous):
    for name in MACHINES:
        (tmp_path / f"{name}-program").symlink_to(previous)
    programs = {name: (str(tmp_path / f"{name}-program"),) for name in MACHINES}
    with contextlib.ExitStack() as stack:
        for name in MACHINES[:3]:
            stack.enter_context(small_disk(tmp_path / name / "server"))
        made = Masters(
            stack.enter_context(running_lab(tmp_path, name="versions", masters=3, nodes=2, programs=programs))
        )
        made.wait_healthy()
        made.start_pods()
        yield made


def install(masters, machine, program):
    """Replace a machine's program and restart its service, as a package does."""
    (link,) = map(Path, masters.lab.programs[machine])
    link.unlink()
    link.symlink_to(program)
    children = psutil.Process(masters.lab.machine(machine).handle.pid).children()
    (service,) = [each for each in children if str(link) in each.cmdline()]
    service.terminate()
    service.wait(60)
    masters.wait_healthy()
    masters.wait_logs()


def use(masters, program, name):
    """Run an application on both nodes, reach it from both, and remove it."""

    def run(words, *, stdin="", check=True):
        done = masters.tools.run([str(program), *words.split()], stdin=stdin, timeout=180)
        assert not (check and done.returncode), f"{name}: {words}: {done.stderr}"
        return done.stdout

    print(f"{time.strftime('%T')} {name}, {masters.leader()} leads", flush=True)
    run("apply -f -", stdin=MANIFESTS.replace("NAME", name))
    eventually(
        lambda: (
            (masters.attempt("", f"/apis/apps/v1/namespaces/default/daemonsets/{name}") or {})
            .get("status", {})
            .get("numberReady")
            == 2
        ),
        f"{name} runs",
        120,
    )
    for node in masters.lab.names:
        fetch = f"exec {node} -- wget -qO- http://{name}:8080/"
        eventually(lambda fetch=fetch: run(fetch, check=False) == name, f"{node} reaches {name}")
        for master in masters.names:
            for path in (
                f"/apis/metrics.k8s.io/v1beta1/nodes/{node}",
                f"/api/v1/nodes/{node}/proxy/stats/summary",
            ):
                eventually(
                    lambda master=master, path=path: masters.attempt(master, path),
                    f"{master} answers {path}",
                    120,
                )
    for verb in VERBS:
        run(verb)
    assert {item["kind"] for item in json.loads(run("get pods -o json"))["items"]} == {"Pod"}
    run("delete -f -", stdin=MANIFESTS.replace("NAME", name))
    eventually(
        lambda: (masters.attempt("", f"{CORE}/pods?labelSelector=app={name}") or {}).get("items") == [],
        f"{name} is gone",
    )


def test_an_upgrade_under_load(masters, previous):
    install(masters, "node1", CURRENT)
    use(masters, CURRENT, "old-servers")
    with Workload(masters).running() as workload:
        last = masters.leader()
        for name in [name for name in masters.names if name != last]:
            install(masters, name, CURRENT)
        use(masters, previous, "old-leader")
        install(masters, last, CURRENT)
        use(masters, previous, "new-servers")
        back = masters.leader()
        install(masters, back, previous)
        use(masters, CURRENT, "old-follower")
        install(masters, back, CURRENT)
        install(masters, "node2", CURRENT)
    history = workload.history
    print(
        f"{len(history.revisions)} writes; logs -f broke {len(workload.log_breaks)}x in 5 restarts of servers"
    )
    for client, times in history.answers.items():
        print(f"longest silence, {client}: {silence(times)[0]:.1f} s")
    assert not violations(history), "\n".join(violations(history))
    assert masters.containers() == masters.first_containers
    assert len(workload.log_breaks) <= 5
    assert [file for file in masters.tools.log_files if "Traceback" in file.read_text()] == []
