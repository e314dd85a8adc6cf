"""Test pod-wide settings: RestartAllContainers, pod-level resources and the hostname."""

import asyncio

import msgspec
import pytest

from tests.support.kubelet.resize import LARGE, SMALL, condition, main, running

pytestmark = pytest.mark.looptime

ALL_ON_42 = [{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]


def fails_once(after, then="sleep infinity", policy="Never"):
    script = f"cat /work/failed && {then}; touch /work/failed; sleep {after}; exit 42"
    return {
        "name": "source",
        "command": ["sh", "-c", script],
        "restartPolicy": policy,
        "restartPolicyRules": ALL_ON_42,
        "volumeMounts": [{"name": "work", "mountPath": "/work"}],
    }


def restarts(harness):
    status = harness.reporter.last()
    return {
        one.name: one.restart_count for one in (*status.init_container_statuses, *status.container_statuses)
    }


@pytest.mark.parametrize(
    ("inits", "mains", "main_restarts"),
    [
        ([], [fails_once(0)], 1),
        ([], [fails_once(5, policy="Always")], 1),
        ([fails_once(5, policy="Always")], [], 1),
        ([fails_once(0, then="exit 0")], [], 0),
    ],
    ids=["at once", "later", "sidecar", "init"],
)
async def test_restart_all_containers_rule_restarts_pod_containers_once(
    harness, pod_factory, inits, mains, main_restarts
):
    # A container that is killed for the restart also matches this rule.
    on_any = [{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]
    await running(
        harness,
        pod_factory(
            {
                "restartPolicy": "Never",
                "volumes": [{"name": "work", "emptyDir": {}}],
                "initContainers": [
                    {"name": "init", "command": ["true"]},
                    {"name": "side", "restartPolicy": "Always"},
                    *inits,
                ],
                "containers": [
                    *mains,
                    {"name": "main", "restartPolicy": "Never", "restartPolicyRules": on_any},
                ],
            }
        ),
    )
    await asyncio.sleep(10)
    await harness.stop()
    harness.start()
    await asyncio.sleep(15)
    assert restarts(harness) == {"init": 1, "side": 1, "source": 1, "main": main_restarts}
    assert (condition(harness, "Ready").status, condition(harness, "AllContainersRestarting").status) == (
        "True",
        "False",
    )
    assert len({status.pod_ip for status in harness.reporter.statuses["uid-web"]} - {""}) == 1


def spec_of(harness):
    return next(iter(harness.machine.containers.values())).spec


async def test_containers_inherit_the_limits_of_their_pod_and_follow_its_resize(harness, pod_factory):
    def sized(resources):
        env = [{"name": "MEMORY", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}]
        return pod_factory({"resources": resources, "containers": [{"name": "main", "env": env}]})

    await running(harness, sized(SMALL))
    assert (spec_of(harness).limits.memory, spec_of(harness).env["MEMORY"]) == (128 << 20, str(128 << 20))
    assert (harness.reporter.last().qos_class, msgspec.to_builtins(main(harness).resources)) == (
        "Burstable",
        {},
    )
    await harness.stop()
    await running(harness, sized(LARGE))
    await harness.until(lambda: "ResizeCompleted" in harness.reporter.reasons())
    status = harness.reporter.last()
    assert (msgspec.to_builtins(status.resources), status.allocated_resources) == (LARGE, LARGE["requests"])
    assert (spec_of(harness).limits.memory, main(harness).restart_count) == (256 << 20, 0)

    harness.put(sized({part: {**LARGE[part], "memory": "1"} for part in LARGE}))
    await harness.until(lambda: "ResizeError" in harness.reporter.reasons())
    assert "below current usage" in condition(harness, "PodResizeInProgress").message
    assert harness.reporter.last().resources == status.resources


async def test_pod_level_resize_fails_until_the_limit_of_the_pod_cgroup_is_written(harness, pod_factory):
    def sized(resources):
        return pod_factory({"resources": resources, "containers": [{"name": "main"}]})

    harness.settings["cgroup_root"] = "/edgekube"
    (harness.folder / "cgroup/memory").mkdir(parents=True)
    await running(harness, sized(LARGE))
    limit = harness.folder / "cgroup/memory/edgekube/burstable/poduid-web/memory.limit_in_bytes"
    limit.unlink()
    limit.mkdir()
    harness.put(sized(SMALL))
    await harness.until(lambda: (found := condition(harness, "PodResizeInProgress")) and found.reason)
    assert "memory.limit_in_bytes" in condition(harness, "PodResizeInProgress").message
    assert msgspec.to_builtins(harness.reporter.last().resources) == LARGE
    limit.rmdir()
    await harness.until(lambda: "ResizeCompleted" in harness.reporter.reasons(), seconds=60)
    assert limit.read_text() == str(128 << 20)


async def test_a_running_init_container_is_resized(harness, pod_factory):
    harness.start()
    for size in (SMALL, LARGE):
        harness.put(pod_factory({"initContainers": [{"name": "init", "resources": size}]}))
        await asyncio.sleep(2)
        (status,) = harness.reporter.last().init_container_statuses
        assert (msgspec.to_builtins(status.resources), status.allocated_resources) == (size, size["requests"])
    assert spec_of(harness).limits.memory == 256 << 20


async def test_pod_with_hostname_override_gets_no_domain_suffix_in_its_hosts_file(harness, pod_factory):
    await running(harness, pod_factory({"hostnameOverride": "a" * 64, "subdomain": "t"}))
    (hosts,) = (mount.source for mount in spec_of(harness).mounts if mount.target == "/etc/hosts")
    assert (
        (harness.folder / hosts).read_text().splitlines()[-1].split()[1:]
        == [spec_of(harness).hostname]
        == ["a" * 64]
    )
