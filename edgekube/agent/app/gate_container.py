"""Run one container, to prove that a changed node can still start pods.

The node may have no registry and no image, so the image is generated. It contains only symbolic links into
/usr, which is mounted from the host. The agent imports this module only when a change is on trial.
"""

import asyncio
import tempfile
from pathlib import Path

from edgekube.host.runtime.base import ContainerPhase, ContainerRuntime
from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.host.runtime.spec import ContainerSecurityContext, ContainerSpec, Mount
from edgekube.lib.architecture import goarch

NAME = "edgekube-gate"
IMAGE = f"localhost/{NAME}:1"
POLL_SECONDS = 0.2


async def run_once(runtime: ContainerRuntime, *, run_dir: Path, cgroup_root: str) -> str:
    """Run the container and remove it. Return "" on success, and otherwise the cause of the failure.

    The caller must set a time limit.

    Raises:
        ContainerRuntimeError: The runtime could not load the image or start the container.
    """
    containers = runtime.containers
    with tempfile.TemporaryDirectory(prefix=NAME, dir=run_dir) as folder:
        # A power cut may have interrupted the last run.
        await containers.remove(NAME)
        try:
            await _load_image(runtime, Path(folder, "image.tar"))
            spec = ContainerSpec(
                name=NAME,
                image=IMAGE,
                command=("/usr/bin/true",),
                mounts=(Mount(source="/usr", target="/usr", read_only=True),),
                security=ContainerSecurityContext(user="65534:65534", no_new_privileges=True),
                cgroup_parent=cgroup_root and f"{cgroup_root}/gate",
                log_path=Path(folder, "log"),
            )
            container = await containers.create(spec)
            await containers.start(container)
            while (info := await containers.inspect(container)).phase is not ContainerPhase.EXITED:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
        finally:
            await containers.remove(NAME)
            await runtime.images.remove(IMAGE)
    return f"it exited with the code {info.exit_code}" if info.exit_code else ""


async def _load_image(runtime: ContainerRuntime, archive: Path) -> None:
    links = {name: ArchiveEntry(link=f"usr/{name}") for name in ("lib", "lib64")}
    await asyncio.to_thread(write_archive, archive, IMAGE, files=links, architecture=goarch())
    await runtime.images.load(archive)
