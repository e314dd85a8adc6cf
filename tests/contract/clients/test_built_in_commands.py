"""Compares each built-in CLI command with the real kubectl on the same input.

Each program works on its own "side", which is a separate namespace or node in the same cluster.
"""

import asyncio
import json
import re
import shlex
import subprocess
import sys
from typing import NamedTuple

import pytest
import yaml

from edgekube.api.kinds.apps_v1 import DAEMON_SETS
from edgekube.api.kinds.core_v1 import NAMESPACES, NODES, PODS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.cli.main import format_error, run
from edgekube.client import kubeconfig
from edgekube.client.rest import RestClient
from edgekube.lib.errors import EdgekubeError, leaf_exceptions
from tests.support.served_api import add_node, serving
from tests.support.streaming_node import connected, start_pod

BUILT_IN_SIDE = "side-a"
KUBECTL_SIDE = "side-b"
STRATEGIC_MERGE = "application/strategic-merge-patch+json"


class Result(NamedTuple):
    code: int
    stdout: str
    stderr: str


def normalized(text):
    """Hide the differences between the two sides, the ages of objects, and kubectl's log lines."""
    text = re.sub(r"^I\d{4} .*\n", "", text, flags=re.MULTILINE)
    return re.sub(r"\b\d+s\b *", "1s ", re.sub(f"{BUILT_IN_SIDE}|{KUBECTL_SIDE}", "SIDE", text))


class Programs:
    """Runs the built-in commands and kubectl.

    In a command line, SIDE is replaced with a name that differs between the two programs.
    """

    def __init__(self, cluster, capsys):
        self.cluster = cluster
        self._capsys = capsys

    async def built_in(self, line, *, side=BUILT_IN_SIDE):
        def main():
            try:
                return run(
                    ["--kubeconfig", str(self.cluster.config), *shlex.split(line.replace("SIDE", side))]
                )
            except (EdgekubeError, ExceptionGroup) as group:
                print(*map(format_error, leaf_exceptions(group)), sep="\n", file=sys.stderr)
                return 1

        code = await asyncio.to_thread(main)
        return Result(code, *map(normalized, self._capsys.readouterr()))

    async def kubectl(self, line, *, side=KUBECTL_SIDE):
        command = self.cluster.kubectl_command(*shlex.split(line.replace("SIDE", side)))
        done = await asyncio.to_thread(
            subprocess.run, command, input="", capture_output=True, text=True, timeout=50
        )
        return Result(done.returncode, normalized(done.stdout), normalized(done.stderr))

    async def assert_same(self, line, *, kubectl_side=KUBECTL_SIDE):
        """Assert that both programs give the same exit code and output, and return that result."""
        built_in_result = await self.built_in(line)
        assert built_in_result == await self.kubectl(line, side=kubectl_side), line
        return built_in_result

    async def request(self, method, path, body=None, **options):
        def send():
            with RestClient(kubeconfig.load([self.cluster.config])) as client:
                return client.get(path) if method == "GET" else client.send(method, path, body, **options)

        return await asyncio.to_thread(send)

    async def create_pods(self, name, *, node="pi-1", metadata=None, **spec):
        """Create the same pod on both sides. No agent runs, so a deleted pod stays Terminating."""
        for side in (BUILT_IN_SIDE, KUBECTL_SIDE):
            pod = {
                "metadata": {"name": name, "namespace": side, **(metadata or {})},
                "spec": {"nodeName": node.replace("SIDE", side), "containers": [container("main")], **spec},
            }
            await self.cluster.client.create(PODS, pod)

    async def pods(self, side):
        """Return the grace period and the finalizers of each pod on one side."""
        items = (await self.request("GET", f"/api/v1/namespaces/{side}/pods"))["items"]
        return {
            meta["name"]: (meta.get("deletionGracePeriodSeconds"), meta.get("finalizers"))
            for meta in (item["metadata"] for item in items)
        }

    def write(self, *manifests):
        path = self.cluster.folder / "manifest.yaml"
        path.write_text("".join(f"---\n{yaml.safe_dump(manifest)}" for manifest in manifests))
        return path


@pytest.fixture(autouse=True)
def _no_kubectl_on_path(monkeypatch):
    monkeypatch.setenv("PATH", "")


@pytest.fixture
async def programs(cluster, capsys):
    for side in (BUILT_IN_SIDE, KUBECTL_SIDE):
        await cluster.client.create(NAMESPACES, {"metadata": {"name": side}})
        await cluster.client.create(SERVICE_ACCOUNTS, {"metadata": {"name": "default", "namespace": side}})
    return Programs(cluster, capsys)


def container(name, **fields):
    return {"name": name, "image": "localhost/x:1", **fields}


def deployment(*containers, labels=None, **spec):
    template = {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": list(containers)}}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"app": "web", **(labels or {})}},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template, **spec},
    }


def config_map(name, **metadata):
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, **metadata},
        "data": {"a": "1"},
    }


WEB = "/apis/apps/v1/namespaces/{}/deployments/web"
FULL = deployment(
    container(
        "main",
        command=["sh", "-c", "true && sleep 9 > /dev/null"],
        securityContext={"privileged": True, "runAsUser": 1},
        livenessProbe={"exec": {"command": ["true"]}},
        ports=[{"containerPort": 80}, {"containerPort": 81}],
    ),
    container("helper"),
    labels={"tier": "front"},
    replicas=2,
)
REDUCED = deployment(
    container("main", securityContext={"runAsUser": 1}, ports=[{"containerPort": 80}]),
    replicas=2,
    strategy={"type": "Recreate"},
)


async def stored_deployment(programs, side):
    live = await programs.request("GET", WEB.format(side))
    # The order of containers has no meaning, and the two kinds of apply order them differently.
    live["spec"]["template"]["spec"]["containers"].sort(key=lambda each: each["name"])
    parts = {"spec": live["spec"], **{name: live["metadata"][name] for name in ("labels", "annotations")}}
    return json.loads(normalized(json.dumps(parts)))


@pytest.mark.parametrize(
    "history",
    [
        ("built_in", "built_in"),
        ("kubectl", "built_in"),
        ("built_in", "kubectl"),
        ("create", "built_in", "built_in"),
        ("built_in", "kubectl", "built_in"),
    ],
    ids="-".join,
)
async def test_apply_removes_dropped_fields_and_keeps_fields_set_by_other_managers(programs, history):
    """`history` names the program for each step on the built-in side. kubectl runs the other side."""
    *earlier, last = history
    for program in earlier:
        line = f"-n SIDE {'create' if program == 'create' else 'apply'} -f {programs.write(FULL)}"
        runner = programs.built_in if program == "built_in" else programs.kubectl
        assert (await runner(line, side=BUILT_IN_SIDE))[:2] == (await programs.kubectl(line))[:2]
    changes = {
        "metadata": {"labels": {"injected": "yes"}},
        "spec": {
            "replicas": 5,
            "template": {"spec": {"containers": [container("sidecar"), {"name": "helper", "image": "y"}]}},
        },
    }
    for side in (BUILT_IN_SIDE, KUBECTL_SIDE):
        query = {"fieldManager": "injector"}
        await programs.request("PATCH", WEB.format(side), changes, query=query, content_type=STRATEGIC_MERGE)

    line = f"-n SIDE apply -f {programs.write(REDUCED)}"
    result = await getattr(programs, last)(line, side=BUILT_IN_SIDE)
    assert result == await programs.kubectl(line) == Result(0, "deployment.apps/web configured\n", ""), result

    stored = await stored_deployment(programs, BUILT_IN_SIDE)
    assert stored == await stored_deployment(programs, KUBECTL_SIDE)
    main, sidecar = stored["spec"]["template"]["spec"]["containers"]
    assert (main["securityContext"], "command" in main, sidecar["name"]) == (
        {"runAsUser": 1},
        False,
        "sidecar",
    )


async def test_repeated_apply_changes_nothing(programs):
    line = f"-n SIDE apply -f {programs.write(FULL)}"
    await programs.assert_same(line)
    before = await programs.request("GET", WEB.format(BUILT_IN_SIDE))
    assert (await programs.assert_same(line)).stdout == "deployment.apps/web unchanged\n"
    assert await programs.request("GET", WEB.format(BUILT_IN_SIDE)) == before


async def test_edgekube_apply_accepts_a_kubectl_generated_manifest_and_prints_api_warnings(programs):
    generated = await programs.kubectl("create deployment web --image=x --dry-run=client -o json")
    manifest = json.loads(generated.stdout)
    manifest["metadata"]["annotations"] = None
    manifest["spec"]["template"]["spec"]["nodeSelector"] = {"beta.kubernetes.io/arch": "arm64"}
    result = await programs.assert_same(f"-n SIDE apply -f {programs.write(manifest)}")
    assert result.stderr.startswith("Warning: spec.template.spec.nodeSelector")
    stored = [await stored_deployment(programs, side) for side in (BUILT_IN_SIDE, KUBECTL_SIDE)]
    assert stored[0]["spec"] == stored[1]["spec"]


async def test_apply_and_delete_continue_after_an_error_and_respect_the_namespace_flag(programs):
    unknown_field = {**config_map("typo"), "date": {}}
    path = programs.write(unknown_field, config_map("foreign", namespace="default"), config_map("good"))
    for command, output in (("apply", "configmap/good created\n"), ("delete", 'configmap "good" deleted')):
        line = f"-n SIDE {command} -f {path}"
        built_in_result = await programs.built_in(line)
        kubectl_result = await programs.kubectl(line)
        assert built_in_result[:2] == kubectl_result[:2]
        assert (built_in_result.code, built_in_result.stdout.startswith(output)) == (1, True)
        assert all(
            "does not match the namespace" in result.stderr for result in (built_in_result, kubectl_result)
        )


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--wait=false", (30, None)),
        ("--wait=false --grace-period=0", (1, None)),
        ("--wait=false --grace-period=7 --cascade=foreground", (7, ["foregroundDeletion"])),
        ("--wait=false --now --cascade=orphan", (1, ["orphan"])),
        ("--force --cascade", None),
        ("--force --grace-period=0", None),
        ("--force --grace-period=7", (None, None)),
        ("--force --now", (None, None)),
        ("--now --grace-period=0", (None, None)),
        ("-l app=web", (None, None)),
        ("--timeout=500ms", (30, None)),
    ],
)
async def test_edgekube_delete_handles_grace_period_force_and_cascade_flags_like_kubectl(
    programs, flags, expected
):
    await programs.create_pods("p")
    await programs.assert_same(f"-n SIDE delete {flags} pod p")
    assert (
        await programs.pods(BUILT_IN_SIDE)
        == await programs.pods(KUBECTL_SIDE)
        == ({"p": expected} if expected else {})
    )


async def test_edgekube_delete_selects_the_same_objects_as_kubectl(programs):
    for name in ("a", "b", "c", "d"):
        await programs.create_pods(name, node="", metadata={"labels": {"name": name}})
    line = "-n SIDE delete pods --all -l name=a"
    assert (await programs.built_in(line))[:2] == (await programs.kubectl(line))[:2] == (1, "")
    for arguments, remaining in (
        ("pods", "abcd"),
        ("pods -l name=none", "abcd"),
        ("pod missing a", "bcd"),
        ("pod/missing pod/b --ignore-not-found", "cd"),
        ("pods -l name=c", "d"),
        ("pods --all", ""),
    ):
        await programs.assert_same(f"-n SIDE delete {arguments}")
        assert "".join(await programs.pods(BUILT_IN_SIDE)) == remaining


@pytest.mark.extended
async def test_edgekube_get_and_version_commands_match_kubectl_output(programs):
    await programs.kubectl(f"apply -f {programs.write(FULL, config_map('settings'))}")
    await programs.create_pods("p")
    for arguments in (
        "deploy,cm",
        "pods -A -o wide",
        "pods -A -o name --field-selector metadata.namespace=SIDE",
        "deploy web --no-headers",
        "-n kube-system cm -o json",
        "cm settings -o yaml",
        "cm missing settings",
        "cm missing --ignore-not-found",
        "cm settings -A",
        "pods -n nowhere",
        "deploy -l app=other -o json",
        "gizmos",
        "--raw /livez?verbose",
        "--raw /api/v1/nodes/missing/proxy/logs/",
    ):
        await programs.assert_same(f"get {arguments}", kubectl_side=BUILT_IN_SIDE)
    built_in_result = await programs.built_in("version")
    kubectl_result = await programs.kubectl("version")
    assert (built_in_result.code, built_in_result.stdout.splitlines()[-1]) == (
        kubectl_result.code,
        kubectl_result.stdout.splitlines()[-1],
    )


async def test_edgekube_logs_and_exec_commands_match_kubectl_output(schemas, tmp_path, capsys):
    async with connected() as gateway, serving(schemas, tmp_path, gateway=gateway) as cluster:
        await start_pod(cluster)
        programs = Programs(cluster, capsys)
        assert (await programs.assert_same("logs pod/p --tail=5 --since=1m")).stdout == "one\ntwo\n"
        assert (await programs.built_in("logs missing"))[:2] == (await programs.kubectl("logs missing"))[:2]
        assert (await programs.assert_same("exec p -t -- echo --tty=true")).stdout == "echo --tty=true\n"
        assert (await programs.assert_same("exec p -c main -- fail")).code == 3
        debugger = {"spec": {"ephemeralContainers": [container("debugger")]}}
        await cluster.client.patch(PODS, Key("default", "p"), debugger, subresource="ephemeralcontainers")
        assert "Defaulted container" in (await programs.assert_same("logs p")).stderr


async def test_edgekube_cordon_and_uncordon_commands_behave_like_kubectl(programs):
    for side in (BUILT_IN_SIDE, KUBECTL_SIDE):
        await add_node(programs.cluster.client, side)
    for line in ("cordon SIDE", "cordon node/SIDE", "cordon missing", "uncordon SIDE", "uncordon SIDE"):
        await programs.assert_same(line)
        nodes = (await programs.cluster.client.list(NODES)).items
        assert [bool(node.spec.unschedulable) for node in nodes] == [line.startswith("cordon")] * 2


async def test_edgekube_drain_evicts_the_same_pods_as_kubectl(programs):
    client = programs.cluster.client
    for side in (BUILT_IN_SIDE, KUBECTL_SIDE):
        await add_node(client, side)
        spec = {name: FULL["spec"][name] for name in ("selector", "template")}
        await client.create(DAEMON_SETS, {"metadata": {"name": "present", "namespace": side}, "spec": spec})

    async def create(name, kind="", owner="present", **spec):
        reference = {"apiVersion": "apps/v1", "kind": kind, "name": owner, "uid": "1", "controller": True}
        metadata = {"ownerReferences": [reference] if kind else []}
        await programs.create_pods(
            name, node="SIDE", metadata=metadata, terminationGracePeriodSeconds=0, **spec
        )

    await create("bare")
    await create("cache", "ReplicaSet", volumes=[{"name": "scratch", "emptyDir": {}}])
    await create("daemon", "DaemonSet")
    await create("finished", "DaemonSet")
    await create("orphan", "DaemonSet", "gone")
    for side in (BUILT_IN_SIDE, KUBECTL_SIDE):
        await client.patch(PODS, Key(side, "finished"), {"status": {"phase": "Failed"}}, subresource="status")

    flags = {"--ignore-daemonsets", "--delete-emptydir-data", "--force"}
    for missing in (*sorted(flags), ""):
        line = f"drain SIDE {' '.join(flags - {missing})}"
        built_in_result = await programs.built_in(line)
        kubectl_result = await programs.kubectl(line)
        # kubectl evicts pods concurrently, so the order of its lines varies.
        assert (built_in_result.code, sorted(built_in_result.stdout.splitlines())) == (
            kubectl_result.code,
            sorted(kubectl_result.stdout.splitlines()),
        )
        assert missing in built_in_result.stderr
        assert missing in kubectl_result.stderr
        assert await programs.pods(BUILT_IN_SIDE) == await programs.pods(KUBECTL_SIDE)
    assert list(await programs.pods(BUILT_IN_SIDE)) == ["daemon"]


async def test_drain_respects_disruption_budgets(controlled_cluster, capsys):
    programs = Programs(controlled_cluster, capsys)
    await controlled_cluster.kubectl("create", "deployment", "web", "--image=localhost/x:1")
    await controlled_cluster.kubectl("create", "pdb", "web", "--selector=app=web", "--min-available=1")
    await controlled_cluster.kubectl("rollout", "status", "deployment/web")
    refused = await programs.built_in("drain pi-1 --timeout=1ms")
    assert (refused.code, "disruption budget" in refused.stderr) == (1, True)
    await controlled_cluster.kubectl("delete", "pdb", "web")
    assert (await programs.built_in("drain pi-1")).stdout.endswith(" evicted\nnode/pi-1 drained\n")
