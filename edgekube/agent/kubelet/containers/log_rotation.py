"""Rotates the logs of all containers periodically."""

import asyncio
from contextlib import suppress
from pathlib import Path

from edgekube.agent.kubelet.common.container_labels import LOG_PATH, pod_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.log.files import Rotation
from edgekube.agent.kubelet.log.pod_logs import link_container_log, move_logs_to_disk
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import ContainerInfo, ContainerPhase
from edgekube.lib.clock import Clock


async def rotate_logs(
    rotation: Rotation,
    containers: ContainerCache,
    *,
    config: KubeletConfig,
    errors: ObjectErrors,
    clock: Clock,
) -> None:
    """Rotate or restore the logs and their links every `config.log_period` seconds, until canceled."""
    while True:
        await asyncio.sleep(config.log_period)
        if containers.all():
            # If a cleanup job has deleted the links, the sweep would create the logs in /var/log again.
            with suppress(OSError):  # The next start of a container reports the error.
                await move_logs_to_disk(config)
        for info in containers.all():
            with errors.isolate(pod_of(info.labels), component="log-rotation"):
                await rotation.sweep([info], clock())
                _restore_link(config.pod_logs_dir, info)


def _restore_link(logs: Path | None, info: ContainerInfo) -> None:
    file = Path(info.labels.get(LOG_PATH, ""))
    # The file is missing if the pod has just been removed.
    if logs and info.phase is ContainerPhase.RUNNING and file.is_file():
        link_container_log(logs, pod_of(info.labels), container_id=info.id, file=file)
