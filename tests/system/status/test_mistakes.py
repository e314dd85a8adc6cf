"""Breaks a real cluster in each way of `cases.py`, and follows the advice of `edgekube status`.

A problem takes up to two minutes to appear, so most cases run at the same time. Each test prints the problem
and the times that it measured.
"""

import json
import shlex
import shutil
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lab import demo
from edgekube.lib import pki
from edgekube.lib.architecture import goarch
from tests.support.e2e.harness import BIN, running_cluster
from tests.support.waiting import eventually
from tests.system.status import app
from tests.system.status.cases import CASES, REGISTRY, TLS_PORT, OnNode

pytestmark = pytest.mark.timeout(1800)

PARALLEL_CASES = 24
POLL_SECONDS = 4
WAIT_SECONDS = 240
UNHEALTHY = 3


class Status:
    """Runs `edgekube status`, and shares a recent result between the cases."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._lock = threading.Lock()
        self._expires = 0.0
        self._failures = []

    def failures(self):
        with self._lock:
            if time.monotonic() > self._expires:
                result = self._cluster.edgekube("status", "-o", "json")
                problems = json.loads(result.stdout)["problems"]
                self._failures = problems
                is_failing = any(each["severity"] == "Critical" for each in problems)
                assert result.returncode == (UNHEALTHY if is_failing else 0), result.stdout
                self._expires = time.monotonic() + POLL_SECONDS
            return self._failures


class Owner:
    """Makes the mistake of one case, and then does what `edgekube status` advises."""

    def __init__(self, cluster, case, *, status, laptop):
        self._cluster = cluster
        self._case = case
        self._status = status
        self._laptop = laptop
        self._kubeconfig = laptop / f"{case.name}.yaml"

    def break_and_fix(self):
        """Run the case, and return a description of what `status` reported."""
        case = self._case
        shutil.copy(self._cluster.paths.kubeconfig, self._kubeconfig)
        self._run("kubectl config set-context --current --namespace $NAMESPACE")
        self._run("kubectl create namespace $NAMESPACE")
        try:
            self._break()
            listed_seconds = self._wait_for([(case.reason, case.kind)])
            (problem,) = self._failures()
            text = " ".join(problem.get(field, "") for field in ("summary", "message", "remedy", "command"))
            assert case.names in text
            self._fix(problem.get("command", ""))
            cleared_seconds = self._wait_for([])
            eventually(self._app_responds, "the app responds", WAIT_SECONDS, interval=POLL_SECONDS)
            self._wait_for([])
        finally:
            self._run("kubectl delete namespace $NAMESPACE")
        return f"listed after {listed_seconds:.0f} s, cleared after {cleared_seconds:.0f} s: {text}"

    def _break(self):
        fault = self._case.fault
        created = {(step["kind"], step["metadata"]["name"]) for step in fault if isinstance(step, dict)}
        parts = (app.deployment(), app.service(), app.ingress())
        for step in (*fault, *(part for part in parts if (part["kind"], "web") not in created)):
            self._run(step)

    def _fix(self, command):
        if command.startswith("sudo "):
            self._run(OnNode(command.replace("sudo ", "")))
        elif command:
            self._run(command)
        for step in self._case.fix:
            self._run(step)

    def _failures(self):
        """Return the failures that belong to this case."""
        case = self._case
        return [
            each
            for each in self._status.failures()
            if each["severity"] in {"Critical", case.severity}
            if case.is_exclusive
            or each["subject"].get("namespace") == case.name
            or (not each["subject"].get("namespace") and each["reason"] == case.reason)
        ]

    def _wait_for(self, expected):
        """Wait until exactly the expected reasons and kinds are listed, and return the elapsed seconds."""
        started = time.monotonic()
        while True:
            failures = self._failures()
            if [(each["reason"], each["subject"]["kind"]) for each in failures] == expected:
                return time.monotonic() - started
            assert time.monotonic() - started < WAIT_SECONDS, f"expected {expected}, but got {failures}"
            if expected and self._case.needs_request:
                self._app_responds()
            time.sleep(1)

    def _app_responds(self):
        options = ("-sfkLm5", "--noproxy", "*", "--connect-to", "::10.50.0.2:")
        return (
            self._cluster.inside("curl", *options, f"http://{self._case.name}.home.arpa/").stdout == "hello\n"
        )

    def _run(self, step):
        if isinstance(step, OnNode):
            data = f"DATA={self._cluster.options.data_dir}"
            result = self._cluster.inside("env", data, "sh", "-ec", step.command)
        elif isinstance(step, dict):
            result = self._shell(
                "kubectl apply --validate=false -f -",
                json.dumps(step).replace(app.NAMESPACE, self._case.name),
            )
        else:
            result = self._shell(step)
        assert result.returncode == 0, f"{step}: {result.stdout}{result.stderr}"

    def _shell(self, command, stdin=""):
        env = self._cluster.env
        env |= {
            "KUBECONFIG": str(self._kubeconfig),
            "KUBE_EDITOR": f"sed -i {shlex.quote(self._case.edit)}",
            "NAMESPACE": self._case.name,
            "PATH": f"{self._laptop}:{BIN}:{env['PATH']}",
        }
        return subprocess.run(
            ["sh", "-ec", command],
            input=stdin,
            env=env,
            cwd=self._laptop,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )


@pytest.fixture(scope="module")
def laptop(tmp_path_factory):
    """Return the owner's folder. It has a certificate, and a stand-in for Docker that has every image."""
    folder = tmp_path_factory.mktemp("laptop")
    for architecture in (goarch(), "s390x"):
        write_archive(
            folder / f"{architecture}.tar",
            "app:1",
            binary=Path(shutil.which("busybox")),
            applets=demo.APPLETS.split(),
            architecture=architecture,
        )
    (folder / "docker").write_text(f"#!/bin/sh\ncat {goarch()}.tar\n")
    (folder / "docker").chmod(0o755)
    now = datetime.now(UTC)
    pair = pki.issue(pki.new_authority("home", now), pki.Subject(name="home", hosts=("*.home.arpa",)), now)
    (folder / "tls.crt").write_bytes(pair.certificate)
    (folder / "tls.key").write_bytes(pair.key)
    return folder


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, laptop):
    folder = tmp_path_factory.mktemp("mistakes")
    settings = {"version": "0.1", "storage": {"inmemory": {}}, "http": {"addr": REGISTRY}}
    (folder / "registry.yml").write_text(json.dumps(settings))
    (folder / "tls.pem").write_text((laptop / "tls.crt").read_text() + (laptop / "tls.key").read_text())
    (folder / "tls.cfg").write_text(
        f"global\n maxconn 20\nfrontend app\n mode http\n bind :{TLS_PORT} ssl crt {folder}/tls.pem\n"
        ' http-request return content-type text/plain string "hello\\n"\n'
    )
    with running_cluster(folder, name="mistakes") as cluster:
        # These programs exit together with the cluster's PID namespace.
        cluster.inside("sh", "-c", f"docker-registry serve {folder}/registry.yml >/dev/null 2>&1 &")
        cluster.inside("sh", "-c", f"haproxy -f {folder}/tls.cfg >/dev/null 2>&1 &")
        cluster.wait_for_all_clear()
        yield cluster


def print_outcome(name, future):
    print(f"{name}: {future.exception() or future.result()}", flush=True)


@pytest.fixture(scope="module")
def outcomes(request, cluster, laptop):
    """Run the selected cases, and return a finished future for each by its name."""
    selected = [item.callspec.params["case"] for item in request.session.items if "case" in item.fixturenames]
    status = Status(cluster)
    futures = {}
    with ThreadPoolExecutor(PARALLEL_CASES) as pool:
        for case in sorted(selected, key=lambda each: each.is_exclusive):
            if case.is_exclusive:
                wait(futures.values())
            futures[case.name] = pool.submit(Owner(cluster, case, status=status, laptop=laptop).break_and_fix)
            futures[case.name].add_done_callback(partial(print_outcome, case.name))
    return futures


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_status_names_the_cause_and_its_remedy_works(outcomes, case):
    outcomes[case.name].result()


@pytest.mark.usefixtures("outcomes")
def test_no_problem_remains(cluster):
    cluster.wait_for_all_clear()
