"""Podman's service is killed at the worst instants of a start: before and after each call of the OCI runtime."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from edgekube.runtime.base import ContainerPhase, ContainerRuntimeError, RuntimeUnavailable, StartInterrupted
from edgekube.runtime.spec import Mount
from runtime.machine import PodmanMachine
from runtime.test_podman import Node, node, over

__all__ = ["node"]

pytestmark = pytest.mark.root

# Kills the service (its pid is in the file `pid`) once, at the call that the file `fault` names.
CRUN = """\
#!/bin/sh
for verb; do case "$verb" in create | start | delete) break ;; esac; done
fault=$(cat {folder}/fault 2>/dev/null)
strike() {{ mv {folder}/fault {folder}/struck && kill -KILL "$(cat {folder}/pid)"; }}
if [ "$fault" = "before $verb" ]; then strike; fi
if [ "$fault" != "after $verb" ]; then exec {program} "$@"; fi
{program} "$@"
code=$?
strike
exit $code
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PodmanMachine]:
    folder = tmp_path_factory.mktemp("faults")
    program = shutil.which("crun") or shutil.which("runc")
    assert program
    script = folder / Path(program).name
    script.write_text(CRUN.format(folder=folder, program=program))
    script.chmod(0o755)
    machine = PodmanMachine(oci_runtime=str(script))
    try:
        yield machine
    finally:
        machine.close()


@pytest.fixture(autouse=True)
async def service(machine: PodmanMachine) -> AsyncIterator[None]:
    machine.start()
    yield
    machine.kill()


def plan_fault(machine: PodmanMachine, fault: str) -> Path:
    """Have the service killed at `fault`; return the file that is there when it was."""
    folder = Path(machine.oci_runtime).parent
    (folder / "struck").unlink(missing_ok=True)
    status = Path(f"/proc/{machine.pid()}/status").read_text()
    (folder / "pid").write_text(status.partition("NSpid:")[2].splitlines()[0].split()[-1])
    (folder / "fault").write_text(fault)
    return folder / "struck"


async def start_surely(node: Node, command: str, fault: str) -> str:
    """Start a container as a pod's worker does, the service being killed at `fault`; return its id."""
    mount = Mount(source=str(node.folder), target="/data")
    spec = node.spec("sh", "-c", f"trap 'exit 7' TERM; echo run >> /data/runs; {command}", mounts=(mount,))
    container = await node.runtime.containers.create(spec)
    struck = plan_fault(node.machine, fault)
    with pytest.raises(RuntimeUnavailable):
        await node.runtime.containers.start(container)
    assert struck.exists()
    node.machine.wait()
    node.machine.start()
    try:
        await node.runtime.containers.start(container)
    except StartInterrupted:
        await node.runtime.containers.remove(container)
        container = await node.runtime.containers.create(spec)
        await node.runtime.containers.start(container)
    return container


@pytest.mark.parametrize("fault", ["before create", "after create", "before start", "after start"])
async def test_a_program_runs_once_wherever_the_service_is_killed(node, fault):
    container = await start_surely(node, "sleep 1000 & wait", fault)
    (info,) = await node.runtime.containers.list()
    assert (info.id, info.phase) == (container, ContainerPhase.RUNNING)
    while not (node.folder / "runs").exists():
        await asyncio.sleep(0.01)
    await node.runtime.containers.stop(container, grace=10)
    assert (await over(node.runtime, container)).exit_code == 7
    assert (node.folder / "runs").read_text() == "run\n"


async def test_a_program_that_ended_while_the_service_was_away_is_not_run_again(node):
    container = await start_surely(node, "exit 5", "after start")
    assert (await over(node.runtime, container)).exit_code == 5
    (info,) = await node.runtime.containers.list()
    assert (info.phase, info.exit_code) == (ContainerPhase.EXITED, 5)
    assert (node.folder / "runs").read_text() == "run\n"


async def test_a_container_is_made_though_its_making_was_cut_short(node):
    spec = node.spec("true")
    known = node.machine.paths.storage / "overlay-containers" / "containers.json"
    making = asyncio.create_task(node.runtime.containers.create(spec))
    while not known.exists() or f'"{spec.name}"' not in known.read_text():
        await asyncio.sleep(0.001)
    node.machine.kill()
    with suppress(RuntimeUnavailable):  # It may have been quicker.
        await making
    node.machine.start()
    assert await node.runtime.containers.create(spec)


async def test_a_failed_start_leaves_no_program(node):
    container = await node.runtime.containers.create(node.spec("/nosuch"))
    with pytest.raises(ContainerRuntimeError):
        await node.runtime.containers.start(container)
    assert (await node.runtime.containers.inspect(container)).phase is ContainerPhase.CREATED
