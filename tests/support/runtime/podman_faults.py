"""Fixtures that kill podman's service at a chosen point of a container's start."""

import shutil
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.support.runtime.machine import PodmanMachine

# A wrapper around the OCI runtime that kills the podman service once, at the call named in the file `fault`.
# It reads the PID of the service from the file `pid`.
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
    """Arrange for the service to be killed at `fault`, such as "before start".

    Returns:
        The path of a file that exists once the service has been killed.
    """
    folder = Path(machine.oci_runtime).parent
    (folder / "struck").unlink(missing_ok=True)
    status = Path(f"/proc/{machine.pid()}/status").read_text()
    (folder / "pid").write_text(status.partition("NSpid:")[2].splitlines()[0].split()[-1])
    (folder / "fault").write_text(fault)
    return folder / "struck"
