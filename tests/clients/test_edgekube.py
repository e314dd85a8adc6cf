"""The edgekube command against a served API: beside kubectl, and as on computers that are no boards."""

import json
import os
import re
import shlex
import sys
from contextlib import suppress
from importlib.metadata import distribution, packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from clients.cluster import add_node, serving
from clients.node import connected, start_pod
from edgekube.api.errors import AlreadyExists, MethodNotAllowed
from edgekube.api.kinds.core_v1 import PODS, SERVICE_ACCOUNTS
from edgekube.api.kinds.metrics_v1beta1 import NODE_METRICS, POD_METRICS

PROGRAM = Path(__file__).with_name("elsewhere.py")
EDGEKUBE = Path(sys.executable).with_name("edgekube")
LINUX = ("fcntl", "pwd", "grp", "spwd", "termios", "tty", "pty", "resource", "syslog", "posix", "asyncio")
"""Of the standard library; asyncio needs fcntl, and is slow to load."""
APP = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, labels: {app: web, tier: front}}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: c, image: "localhost/x:1"}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {a: "1"}
"""


def installed(platform):
    """The distributions that `pip install edgekube` brings on a platform."""
    environment = {
        "sys_platform": platform,
        "platform_machine": "arm64",
        "platform_system": platform,
        "extra": "",
    }
    found, left = set(), ["edgekube"]
    while left:
        name = canonicalize_name(left.pop())
        if name not in found:
            found.add(name)
            needed = [Requirement(text) for text in distribution(name).requires or ()]
            left += [each.name for each in needed if not each.marker or each.marker.evaluate(environment)]
    return found


def barred(platform):
    """Modules that cannot be imported there."""
    there = installed(platform)
    packages = packages_distributions()
    foreign = [
        name for name, owners in packages.items() if not there & {canonicalize_name(each) for each in owners}
    ]
    assert {"cryptography", "uvloop", "aiomqtt"} <= set(foreign)
    return ",".join([*LINUX, *foreign])


async def elsewhere(cluster, platform, *lines):
    """Run command lines in one process of that platform; return code, output and errors of each."""
    env = {**os.environ, "KUBECONFIG": str(cluster.config), "PATH": ""}
    command = (sys.executable, PROGRAM, platform, barred(platform))
    text = await cluster.run(*command, stdin=json.dumps(lines), env=env)
    return json.loads(text)


@pytest.mark.parametrize("platform", ["darwin", "win32"])
async def test_verbs_on_computers_without_linux(world, tmp_path, platform):
    manifest = tmp_path / "app.yaml"
    manifest.write_text(APP)
    answers = await elsewhere(
        world, platform,
        ["apply", "-f", str(manifest)],
        ["rollout", "status", "deployment/web"],
        ["get", "deploy", "web", "-o", "yaml"],
        ["describe", "pods", "-l", "app=web"],
        ["scale", "deployment/web", "--replicas=1"],
        ["token", "create"],
        ["token", "list"],
        ["version"],
        ["delete", "-f", str(manifest), "--wait=false"],
        ["up"],
        ["port-forward", "pod/x", "80"],
    )  # fmt: skip
    expected = (
        "deployment.apps/web created\nconfigmap/settings created\n", "successfully rolled out", "kind: Deployment", "Controlled By:",
        "scaled", "edge1::", "made by edgekube token create", "Server Version:", 'configmap "settings" deleted',
    )  # fmt: skip
    for (code, out, err), text in zip(answers[:-2], expected, strict=True):
        assert (code, err) == (0, ""), (code, out, err)
        assert text in out
    assert "works on Linux only" in answers[-2][0]
    assert '"port-forward" is a command of kubectl, which is not on PATH' in answers[-1][0]


@pytest.mark.parametrize("platform", ["darwin", "win32"])
async def test_streams_on_computers_without_linux(schemas, tmp_path, platform):
    async with connected() as gateway, serving(schemas, tmp_path, gateway=gateway) as cluster:
        await start_pod(cluster)
        logs, hello, fail, attach = await elsewhere(
            cluster, platform, ["logs", "p"], ["exec", "p", "--", "hello", "there"], ["exec", "p", "--", "fail"], ["attach", "p"]
        )  # fmt: skip
    assert logs == [0, "one\ntwo\n", ""]
    assert hello == [0, "hello there\n", ""]
    assert fail[0] == 3
    assert attach[1].endswith("attached\n")


@pytest.mark.parametrize("source", ["file", "null", "pipe"])
async def test_standard_input_may_be_anything(schemas, tmp_path, source):
    data = os.urandom(300_000).hex()
    (tmp_path / "data").write_text(data)
    ends = {"file": f"< {tmp_path}/data", "null": "< /dev/null", "pipe": ""}
    async with connected() as gateway, serving(schemas, tmp_path, gateway=gateway) as cluster:
        await start_pod(cluster)
        line = f"exec {EDGEKUBE} --kubeconfig {cluster.config} exec -i p -- cat {ends[source]}"
        said = await cluster.run("sh", "-c", line, stdin=data)
    assert said == ("" if source == "null" else data)


SAME = """
get deploy,cm
get pods -A -o name
get deploy web -o wide --show-labels
get deploy -L app,tier --no-headers
get deploy web -o jsonpath='{.metadata.name}{"/"}{.spec.replicas}'
get deploy web -o jsonpath='{.metadata.labels}{.spec.template.spec.containers[*].image}'
get cm -o jsonpath='{range .items[*]}{.metadata.name}{"\\t"}{.data.a}{"\\n"}{end}'
get cm -o jsonpath='{.items[?(@.metadata.name=="settings")].data.a}'
get cm -o jsonpath=.metadata
get deploy -o custom-columns=NAME:.metadata.name,IMAGE:.spec.template.spec.containers[*].image,NO:.spec.none
get cm --sort-by=.metadata.name -o name
-n kube-system get cm -o json
get cm settings -o yaml
get cm nope
get cm nope --ignore-not-found
get pods -n nowhere
get deploy -l app=other -o json
rollout status deploy/web
"""


def ageless(answer):
    """Without what passes by, nor the spaces that `kubectl top` ends its lines with."""
    text = re.sub(r"\b\d+s\b *", "1s ", answer[1])
    return answer[0], re.sub(r" +$", "", text, flags=re.MULTILINE)


async def differences(world, lines):
    """Return what edgekube answers otherwise than kubectl."""
    different = []
    for line in lines.strip().splitlines():
        words = shlex.split(line)
        theirs = ageless(await world.call(*world.kubectl_command(*words)))
        ours = ageless(await world.call(EDGEKUBE, "--kubeconfig", world.config, *words))
        if ours != theirs:
            different.append(f"$ {line}\nkubectl {theirs[0]}:\n{theirs[1]}\nedgekube {ours[0]}:\n{ours[1]}")
    return "\n".join(different)


async def test_answers_are_kubectls(world):
    await world.kubectl("apply", "-f", "-", stdin=APP)
    await world.kubectl("rollout", "status", "deployment/web", "--timeout=40s")
    assert await differences(world, SAME) == ""


TOP = """
top nodes
top node pi-1
top no -l kubernetes.io/hostname=pi-1 --no-headers
top pods
top pod b
top po -A --sort-by=cpu
top pods -l app=web --containers --sort-by=memory
top pods --containers -A
top pods -n nowhere
"""


def usage(nano_cores, mebibytes):
    cpu = {"time": "2026-01-01T00:00:00Z", "usageNanoCores": nano_cores}
    return {"cpu": cpu, "memory": {"workingSetBytes": mebibytes << 20}}


async def test_top_is_kubectls(cluster, summaries):
    for name in ("pi-1", "pi-2"):
        await add_node(cluster.client, name)
    pods, spec = [], {"nodeName": "pi-1", "containers": [{"name": "one", "image": "x"}]}
    for name, space, cpu in (("a", "default", 1), ("b", "default", 20), ("c", "kube-system", 10)):
        meta = {"name": name, "namespace": space, "labels": {"app": "web"}}
        with suppress(AlreadyExists):
            await cluster.client.create(SERVICE_ACCOUNTS, {"metadata": meta | {"name": "default"}})
        await cluster.client.create(PODS, {"metadata": meta, "spec": spec})
        containers = [{"name": "one", **usage(cpu * 10**6, 5)}, {"name": "two", **usage(0, 7)}]
        pods.append({"podRef": meta, "containers": containers, **usage(0, 0)})
    summaries["pi-1"] = json.dumps({"node": usage(1234567890, 1024), "pods": pods}).encode()
    assert len((await cluster.client.list(POD_METRICS, labels="app=web")).items) == 3
    with pytest.raises(MethodNotAllowed):
        await cluster.client.create(NODE_METRICS, {"metadata": {"name": "pi-2"}})
    assert await differences(cluster, TOP) == ""


RELATED = """
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: pi-1
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers: [{name: c, image: "localhost/x:1", resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 2Gi}}}]
"""


async def test_describe_shows_what_belongs_to_an_object(world):
    """Each line is one that kubectl has, too."""
    await world.kubectl("apply", "-f", "-", stdin=RELATED)
    await world.kubectl("wait", "--for=condition=Ready", "pod/web", "--timeout=30s")
    ip = await world.kubectl("get", "pod", "web", "-o", "jsonpath={.status.podIP}")
    for what, lines in (
        ("service/web", [f"Endpoints: {ip}:8080"]),
        ("pvc/data", ["Used By: web"]),
        ("node/pi-1", ["Non-terminated Pods: (1 in total)", "default web 500m (12%) 0 (0%) 1Gi (12%) 2Gi (25%)", "cpu 500m (12%) 0 (0%)", "memory 1Gi (12%) 2Gi (25%)"]),
    ):  # fmt: skip
        for program in (world.kubectl_command(), (EDGEKUBE, "--kubeconfig", world.config)):

            async def shown(program=program, what=what, lines=lines):
                text = await world.run(*program, "describe", what)
                plain = [" ".join(line.split()) for line in text.splitlines()]
                return all(any(each.startswith(line) for each in plain) for line in lines)

            await world.eventually(shown)
