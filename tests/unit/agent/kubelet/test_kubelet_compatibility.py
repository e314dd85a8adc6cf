"""Test small kubelet behaviors that existing manifests and command lines rely on."""

import asyncio
from functools import partial

import pytest

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.volumes.etc import parse, resolv_conf
from edgekube.api.types import core_v1
from edgekube.cli.parsing import UsageError
from edgekube.config.node_options import KUBELET_DEFAULTS
from edgekube.lib.supervisor import Component, Restart, supervise
from edgekube.server.hub.uplink.mirror_pods import mirror_pod
from tests.support.kubelet.streams import Pipe, serve
from tests.support.service_options import agent_options

pytestmark = pytest.mark.looptime

FORWARDING = {"securityContext": {"sysctls": [{"name": "net.ipv4.ip_forward", "value": "1"}]}}


def parse_flags(*args):
    options = agent_options(*args).node.kubelet
    return {name: value for name, value in options.items() if name not in KUBELET_DEFAULTS}


async def run_until_phase(harness, pod, phase):
    harness.start()
    harness.put(pod)
    await harness.until(
        lambda: "uid-web" in harness.reporter.statuses and harness.reporter.last().phase == phase, 3600
    )


async def test_pod_rejected_by_its_node_has_no_container_statuses(harness, pod_factory):
    await run_until_phase(harness, pod_factory(FORWARDING), "Failed")
    assert (harness.reporter.last().reason, harness.reporter.last().container_statuses) == (
        "SysctlForbidden",
        (),
    )


async def test_standard_kubelet_flags_take_effect(harness, pod_factory):
    harness.settings = parse_flags(
        "--node-labels=a=1,b=",
        "--node-label=example.com/c=3",
        "--register-with-taints=gpu=yes:NoSchedule",
        "--allowed-unsafe-sysctls=net.ipv4.*",
        "--container-log-max-size=1Mi",
        "--container-log-max-files=2",
    )
    await run_until_phase(harness, pod_factory(FORWARDING), "Running")
    node = harness.reporter.nodes[-1]
    assert node.metadata.labels.items() >= {("a", "1"), ("b", ""), ("example.com/c", "3")}
    assert node.spec.taints == (core_v1.Taint(key="gpu", value="yes", effect="NoSchedule"),)
    assert (harness.config().log_max_bytes, harness.config().log_max_files) == (1 << 20, 2)


async def test_node_with_external_cloud_provider_reports_the_taint_and_runs_pods(harness, pod_factory):
    harness.settings = parse_flags("--cloud-provider=external")
    await run_until_phase(harness, pod_factory(), "Running")
    key = "node.cloudprovider.kubernetes.io/uninitialized"
    assert harness.reporter.nodes[-1].spec.taints == (
        core_v1.Taint(key=key, value="true", effect="NoSchedule"),
    )


@pytest.mark.parametrize(
    ("flag", "expected_error"),
    [
        ("--node-labels=node-role.kubernetes.io/worker=true", "kubectl label node"),
        ("--node-labels=topology.kubernetes.io/zone=north", "kubectl label node"),
        ("--node-labels=a=b c", "name=value"),
        ("--register-with-taints=a=b", "NoSchedule"),
        ("--allowed-unsafe-sysctls=vm.*", "namespaced"),
        ("--container-log-max-files=1", "at least 2"),
    ],
)
async def test_invalid_kubelet_flag_error_explains_valid_usage(flag, expected_error):
    with pytest.raises(UsageError, match=expected_error):
        parse_flags(flag)


async def test_interleaved_stdout_and_stderr_log_lines_are_sent_in_batches(harness, pod_factory):
    await run_until_phase(harness, pod := pod_factory(), "Running")
    lines = b"2023-11-14T22:13:20Z stdout F out\n2023-11-14T22:13:20Z stderr F err\n" * 1000
    PodFolder.of(harness.config().pods_dir, pod).log("main", 0).write_bytes(lines)
    await serve(harness, pipe := Pipe(), kind="log")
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
async def test_dns_policy_default_lists_only_nameservers_reachable_from_pod(
    harness, pod_factory, host_network, upstream, servers
):
    pod = pod_factory({"dnsPolicy": "Default", "hostNetwork": host_network})
    text = resolv_conf(pod, harness.config(), "nameserver 127.0.0.53", upstream_files=[upstream])
    assert parse(text).nameservers == servers


async def test_agent_reports_a_failure_of_its_dns_server_in_the_status_of_the_kube_dns_mirror_pod(harness):
    failures = [OSError("the address is taken")]

    async def dns():
        if failures:
            raise failures.pop()
        await asyncio.sleep(60)

    harness.settings = {"system_pods": ("kube-dns",)}
    harness.start()
    await harness.until(lambda: harness.reporter.mirrors, 3600)
    harness.put(mirror_pod(harness.reporter.mirrors[0], core_v1.Node()))
    run = partial(harness.kubelet.system_pods.run, "kube-dns", dns)
    await supervise(Component("dns", run, restart=Restart.ON_FAILURE))
    failed, *_, running = (status.container_statuses[0] for status in harness.reporter.statuses[""])
    assert (failed.ready, failed.state.waiting.message) == (False, "the address is taken")
    assert (running.ready, running.restart_count) == (True, 1)
