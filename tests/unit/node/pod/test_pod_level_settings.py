"""What concerns all containers of a pod: RestartAllContainers, resources of the pod itself, its hostname."""

import asyncio

import msgspec
import pytest

from tests.support.node.resize import LARGE, SMALL, condition, main, running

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


def restarts(rig):
    status = rig.notes.last()
    return {
        one.name: one.restart_count for one in (*status.init_container_statuses, *status.container_statuses)
    }


@pytest.mark.parametrize(
    ("inits", "mains", "of_main"),
    [
        ([], [fails_once(0)], 1),
        ([], [fails_once(5, policy="Always")], 1),
        ([fails_once(5, policy="Always")], [], 1),
        ([fails_once(0, then="exit 0")], [], 0),
    ],
    ids=["at once", "later", "sidecar", "init"],
)
async def test_one_exit_restarts_all_containers_once(rig, pod_of, inits, mains, of_main):
    # Being killed matches this rule, too.
    on_any = [{"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]
    await running(
        rig,
        pod_of(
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
    await rig.stop()
    rig.start()
    await asyncio.sleep(15)
    assert restarts(rig) == {"init": 1, "side": 1, "source": 1, "main": of_main}
    assert (condition(rig, "Ready").status, condition(rig, "AllContainersRestarting").status) == (
        "True",
        "False",
    )
    assert len({status.pod_ip for status in rig.notes.statuses["uid-web"]} - {""}) == 1


def spec_of(rig):
    return next(iter(rig.machine.containers.values())).spec


async def test_containers_inherit_the_limits_of_their_pod_and_follow_its_resize(rig, pod_of):
    def sized(resources):
        env = [{"name": "MEMORY", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}]
        return pod_of({"resources": resources, "containers": [{"name": "main", "env": env}]})

    await running(rig, sized(SMALL))
    assert (spec_of(rig).limits.memory, spec_of(rig).env["MEMORY"]) == (128 << 20, str(128 << 20))
    assert (rig.notes.last().qos_class, msgspec.to_builtins(main(rig).resources)) == ("Burstable", {})
    await rig.stop()
    await running(rig, sized(LARGE))
    await rig.until(lambda: "ResizeCompleted" in rig.notes.reasons())
    status = rig.notes.last()
    assert (msgspec.to_builtins(status.resources), status.allocated_resources) == (LARGE, LARGE["requests"])
    assert (spec_of(rig).limits.memory, main(rig).restart_count) == (256 << 20, 0)

    rig.put(sized({part: {**LARGE[part], "memory": "1"} for part in LARGE}))
    await rig.until(lambda: "ResizeError" in rig.notes.reasons())
    assert "below current usage" in condition(rig, "PodResizeInProgress").message
    assert rig.notes.last().resources == status.resources


async def test_a_running_init_container_is_resized(rig, pod_of):
    rig.start()
    for size in (SMALL, LARGE):
        rig.put(pod_of({"initContainers": [{"name": "init", "resources": size}]}))
        await asyncio.sleep(2)
        (status,) = rig.notes.last().init_container_statuses
        assert (msgspec.to_builtins(status.resources), status.allocated_resources) == (size, size["requests"])
    assert spec_of(rig).limits.memory == 256 << 20


async def test_an_overridden_hostname_gets_no_domain(rig, pod_of):
    await running(rig, pod_of({"hostnameOverride": "a" * 64, "subdomain": "t"}))
    (hosts,) = (mount.source for mount in spec_of(rig).mounts if mount.target == "/etc/hosts")
    assert (
        (rig.folder / hosts).read_text().splitlines()[-1].split()[1:] == [spec_of(rig).hostname] == ["a" * 64]
    )
