"""Rotates the logs of all containers periodically."""

import asyncio

from edgekube.agent.kubelet.common.container_labels import pod_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.log.files import Rotation
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.clock import Clock


async def rotate_logs(
    rotation: Rotation, containers: ContainerCache, *, period: float, errors: ObjectErrors, clock: Clock
) -> None:
    """Check the size of each container's log every `period` seconds, until canceled."""
    while True:
        await asyncio.sleep(period)
        for info in containers.all():
            with errors.isolate(pod_of(info.labels), component="log-rotation"):
                await rotation.sweep([info], clock())
