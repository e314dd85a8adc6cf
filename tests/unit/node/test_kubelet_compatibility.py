"""Small things that the kubelet does, and manifests rely on."""

import asyncio

import pytest

from edgekube.api.types import core_v1
from edgekube.cli.machine import node_flags
from edgekube.cli.parsing import Parser, UsageError
from edgekube.hub.uplink.mirror_pods import mirror_pod
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.volumes.etc import parse, resolv_conf
from tests.support.node.streams import Pipe, serve

pytestmark = pytest.mark.looptime

FORWARDING = {"securityContext": {"sysctls": [{"name": "net.ipv4.ip_forward", "value": "1"}]}}


def flags(*words):
    parser = Parser(prog="agent")
    node_flags.add(parser)
    given = node_flags.take(vars(parser.parse(words))).kubelet
    return {name: value for name, value in given.items() if name not in node_flags.DEFAULT.kubelet}


async def reaches(rig, pod, phase):
    rig.start()
    rig.put(pod)
    await rig.until(lambda: "uid-web" in rig.notes.statuses and rig.notes.last().phase == phase, 3600)


async def test_a_refused_pod_has_no_container_that_is_being_created(rig, pod_of):
    await reaches(rig, pod_of(FORWARDING), "Failed")
    assert (rig.notes.last().reason, rig.notes.last().container_statuses) == ("SysctlForbidden", ())


async def test_the_flags_people_know(rig, pod_of):
    rig.settings = flags(
        "--node-labels=a=1,b=",
        "--node-label=example.com/c=3",
        "--register-with-taints=gpu=yes:NoSchedule",
        "--allowed-unsafe-sysctls=net.ipv4.*",
        "--container-log-max-size=1Mi",
        "--container-log-max-files=2",
    )
    await reaches(rig, pod_of(FORWARDING), "Running")
    node = rig.notes.nodes[-1]
    assert node.metadata.labels.items() >= {("a", "1"), ("b", ""), ("example.com/c", "3")}
    assert node.spec.taints == (core_v1.Taint(key="gpu", value="yes", effect="NoSchedule"),)
    assert (rig.config().log_max_bytes, rig.config().log_max_files) == (1 << 20, 2)


@pytest.mark.parametrize(
    ("flag", "said"),
    [
        ("--node-labels=node-role.kubernetes.io/worker=true", "kubectl label node"),
        ("--node-labels=a=b c", "name=value"),
        ("--register-with-taints=a=b", "NoSchedule"),
        ("--allowed-unsafe-sysctls=vm.*", "namespaced"),
        ("--container-log-max-files=1", "at least 2"),
    ],
)
async def test_a_wrong_flag_says_what_to_do(flag, said):
    with pytest.raises(UsageError, match=said):
        flags(flag)


async def test_a_log_of_stdout_and_stderr_in_turn_travels_in_blocks(rig, pod_of):
    await reaches(rig, pod := pod_of(), "Running")
    lines = b"2023-11-14T22:13:20Z stdout F out\n2023-11-14T22:13:20Z stderr F err\n" * 1000
    PodFolder.of(rig.config().pods_dir, pod).log("main", 0).write_bytes(lines)
    await serve(rig, pipe := Pipe(), kind="log")
    assert pipe.of(1) == b"out\nerr\n" * 1000
    assert len(pipe.sent) <= 2


@pytest.mark.parametrize(
    ("host_network", "upstream", "servers"),
    [
        (False, "nameserver 192.168.1.1", ["192.168.1.1"]),
        (False, "", ["10.96.0.10"]),
        (True, "", ["127.0.0.53"]),
    ],
)
async def test_dns_policy_default_names_servers_that_the_pod_reaches(
    rig, pod_of, host_network, upstream, servers
):
    pod = pod_of({"dnsPolicy": "Default", "hostNetwork": host_network})
    text = resolv_conf(pod, rig.config(), "nameserver 127.0.0.53", upstream_files=[upstream])
    assert parse(text).nameservers == servers


async def test_a_part_of_the_agent_that_fails_shows_it_as_a_pod_does(rig):
    failures = [OSError("the address is taken")]

    async def dns():
        if failures:
            raise failures.pop()
        await asyncio.sleep(60)

    rig.settings = {"system_pods": ("kube-dns",)}
    rig.start()
    await rig.until(lambda: rig.notes.mirrors, 3600)
    rig.put(mirror_pod(rig.notes.mirrors[0], core_v1.Node()))
    await rig.kubelet.system_pods.run("kube-dns", dns)
    failed, *_, running = (status.container_statuses[0] for status in rig.notes.statuses[""])
    assert (failed.ready, failed.state.waiting.message) == (False, "the address is taken")
    assert (running.ready, running.restart_count) == (True, 1)
