"""Selects the OCI runtime of each container from the handler of its pod's RuntimeClass.

Podman knows only one runtime, which is the script in `oci_runtime`. Before a container is initialized, the
agent links the handler's program into the container's directory. The script and the agent follow that link
for as long as the container exists, so a later change of the handlers does not affect the container.
"""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from edgekube.host.runtime.base import ContainerRuntimeError, InvalidContainerSpec, RuntimeHandlerNotFound
from edgekube.host.runtime.podman.private_files.oci_runtime import BUNDLES, GVISOR, PROGRAM_LINK

MIN_GVISOR_RELEASE = "20240729"
"""Debian 13's release. With Debian 12's, a blocking read from a socket fails with EAGAIN."""


def is_gvisor(program: str) -> bool:
    """Return whether an OCI runtime is gVisor, whose containers have their own kernel."""
    return Path(program).name == GVISOR


def check_gvisor_version(output: str) -> None:
    """Raise InvalidContainerSpec if the output of `runsc --version` names a release that breaks apps."""
    release = re.search(r"\b20\d{6}\b", output)
    if release and release[0] < MIN_GVISOR_RELEASE:
        raise InvalidContainerSpec(
            f"gVisor {release[0]} is too old. Install release {MIN_GVISOR_RELEASE} or later on the node, "
            "such as the runsc package of Debian 13"
        )


class RuntimeHandlers:
    """Finds the OCI runtime of a handler, and records it for each container.

    Args:
        default: The path of the default runtime. Its file name is also a handler.
        programs: The name or path of a program, by handler.
        run: Podman's tmpfs directory.
    """

    def __init__(self, default: str, programs: Mapping[str, str], *, run: Path) -> None:
        self._default = default
        self._programs = {Path(default).name: default, **programs}
        self._bundles = run / BUNDLES

    def available(self) -> tuple[str, ...]:
        """Return the handlers whose programs are installed."""
        return tuple(sorted(name for name, program in self._programs.items() if shutil.which(program)))

    def find(self, handler: str) -> str:
        """Return the path of a handler's program, or raise RuntimeHandlerNotFound."""
        program = self._programs.get(handler, "")
        path = program and shutil.which(program)
        if not path:
            raise RuntimeHandlerNotFound(handler, program)
        return path

    def assign(self, container: str, handler: str) -> None:
        """Select the runtime of a container that is not initialized yet, or raise ContainerRuntimeError."""
        link = self._bundles / container / PROGRAM_LINK
        try:
            link.unlink(missing_ok=True)
            link.symlink_to(self.find(handler))
        except OSError as error:
            raise ContainerRuntimeError(f'cannot select the runtime for "{handler}": {error}') from error

    def program_of(self, container: str) -> str:
        """Return the path of a container's runtime, given the container's full ID."""
        try:
            return str((self._bundles / container / PROGRAM_LINK).readlink())
        except FileNotFoundError:
            return self._default
