"""Rotates the logs of all containers periodically."""

import asyncio
from contextlib import suppress

from edgekube.agent.kubelet.common.container_labels import pod_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.log.files import Rotation
from edgekube.agent.kubelet.log.pod_logs import move_logs_to_disk
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.clock import Clock


async def rotate_logs(
    rotation: Rotation,
    containers: ContainerCache,
    *,
    config: KubeletConfig,
    errors: ObjectErrors,
    clock: Clock,
) -> None:
    """Check the size of each container's log every `config.log_period` seconds, until canceled."""
    while True:
        await asyncio.sleep(config.log_period)
        if containers.all():
            # If a cleanup job has deleted the links, the sweep would create the logs in /var/log again.
            with suppress(OSError):  # The next start of a container reports the error.
                await move_logs_to_disk(config)
        for info in containers.all():
            with errors.isolate(pod_of(info.labels), component="log-rotation"):
                await rotation.sweep([info], clock())
