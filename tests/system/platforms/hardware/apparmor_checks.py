"""Checks containers and helper programs against a kernel with AppArmor.

These tests load and unload profiles, so test_real_kernel.py runs them in a virtual machine with Debian 13.
"""

import asyncio
import subprocess
from pathlib import Path

import pytest

from edgekube.host.runtime.base import ContainerRuntimeError
from edgekube.host.runtime.spec import ContainerSecurityContext
from edgekube.lib.process.helper_users import NODE_BROKER_USER
from tests.support.runtime.machine import PodmanMachine
from tests.support.runtime.podman_node import SLEEP, node

__all__ = ["node"]

SECURITY = Path("/sys/kernel/security")
LABEL = "cat /proc/self/attr/apparmor/current"
SIGNAL_CHILD = "sleep 1000 & kill $! && echo signaled"
STRICT = "abi <abi/3.0>, profile strict flags=(attach_disconnected) { file, signal peer=strict, %s }"
# Like the profile of Ubuntu 26.04, this one allows only the files of the distribution's own service.
MOSQUITTO = """
abi <abi/3.0>,
include <tunables/global>
profile mosquitto /usr/sbin/mosquitto {
  include <abstractions/base>
  network,
  /usr/sbin/mosquitto mr,
  /etc/mosquitto/** r,
}
"""


def load(text: str) -> None:
    subprocess.run(["apparmor_parser", "--replace", "--skip-cache"], input=text, text=True, check=True)


@pytest.fixture(scope="module", autouse=True)
def distribution_profiles():
    assert " vm=" in Path("/proc/cmdline").read_text(), "these tests run only in the virtual machine"
    subprocess.run(["mount", "-t", "securityfs", "securityfs", SECURITY], check=True)
    for name in ("crun", "runc", "slirp4netns"):
        load(Path("/etc/apparmor.d", name).read_text())


@pytest.fixture(scope="module")
def machine():
    machine = PodmanMachine()
    try:
        machine.start()
        yield machine
    finally:
        machine.close()


async def shell(node, container: str, script: str) -> list[str]:
    result = await node.runtime.sessions.exec_sync(container, ("sh", "-c", script))
    return result.output.decode().splitlines()


@pytest.mark.parametrize(("profile", "label"), [("", "edgekube-default"), ("strict", "strict")])
async def test_container_without_privilege_escalation_can_signal_its_children(node, profile, label):
    load(STRICT % "signal (receive) peer=unconfined,")
    security = ContainerSecurityContext(no_new_privileges=True, apparmor=profile)
    script = f"{SIGNAL_CHILD}; {LABEL}"
    expected = ["signaled", f"{label} (enforce)"]
    _, output = await node.run_to_exit("sh", "-c", script, security=security)
    assert output.splitlines() == expected
    container, _ = await node.run(*SLEEP, security=security)
    assert await shell(node, container, f"kill -CONT 1 && {script}") == expected


async def test_default_profile_protects_the_kernel_and_other_processes(node):
    await node.run_to_exit("true")

    async def allows(script: str, label: str = "edgekube-default") -> bool:
        change = f"echo 'changeprofile {label}' >/proc/self/attr/apparmor/current"
        process = await asyncio.create_subprocess_exec("sh", "-c", f"{change} && {{ {script}; }}")
        return await process.wait() == 0

    for script in (
        "true >>/proc/sysrq-trigger",
        "true >>/proc/sys/kernel/core_pattern",
        "true >>/proc/sys/vm/swappiness",
        "true >>/proc/irq/default_smp_affinity",
        "true >>/sys/kernel/mm/transparent_hugepage/enabled",
        "true </sys/firmware/dmi/tables/DMI",
        "mount -t tmpfs tmpfs /mnt",
        "kill -CONT $PPID",
    ):
        assert (await allows(script), await allows(script, "unconfined")) == (False, True), script
    for script in (
        "true >>/proc/self/oom_score_adj",
        "true >>/proc/sys/kernel/shmmax",
        "true >>/sys/fs/cgroup/cgroup.procs",
        "unshare --user true",
    ):
        assert await allows(script), script
    assert await allows("sleep 9 & kill $!", "crun//&edgekube-default")


@pytest.mark.parametrize(
    "security", [ContainerSecurityContext(apparmor="unconfined"), ContainerSecurityContext(privileged=True)]
)
async def test_unconfined_and_privileged_containers_have_no_profile(node, security):
    container, _ = await node.run(*SLEEP, security=security)
    assert await shell(node, container, LABEL) == ["unconfined"]
    assert await node.runtime.find_problems() == []


async def test_container_with_a_missing_profile_does_not_start(node):
    with pytest.raises(ContainerRuntimeError, match="not loaded"):
        await node.run("true", security=ContainerSecurityContext(apparmor="missing"))


async def test_unloaded_profile_is_reported_and_loaded_again(node):
    remove = SECURITY / "apparmor/.remove"
    container, _ = await node.run(*SLEEP)
    assert await node.runtime.find_problems() == []
    remove.write_text("edgekube-default")
    assert await shell(node, container, LABEL) == ["edgekube-default (enforce)"]
    assert [each.reason for each in await node.runtime.find_problems()] == ["AppArmorProfileUnloaded"]
    await node.runtime.containers.remove(container)
    remove.write_text("edgekube-default")
    container, _ = await node.run(*SLEEP)
    assert await shell(node, container, "cat /proc/1/attr/apparmor/current") == ["edgekube-default (enforce)"]
    assert await node.runtime.find_problems() == []


def test_broker_starts_although_the_distribution_confines_mosquitto(tmp_path):
    load(MOSQUITTO)
    NODE_BROKER_USER.share(tmp_path, {"mosquitto.conf": b"listener 1883 127.0.0.1\n"})
    arguments = ("mosquitto", "-c", "mosquitto.conf")
    confined = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "Unable to open config file" in confined.stderr
    command = NODE_BROKER_USER.command(*arguments)
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as broker:
        is_running = any(line.endswith(" running\n") for line in broker.stderr)
        broker.kill()  # Mosquitto loses a SIGTERM that directly follows this message.
    assert is_running
