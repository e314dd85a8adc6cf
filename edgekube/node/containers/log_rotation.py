"""Rotates the logs of all containers periodically."""

import asyncio

from edgekube.control.object_errors import ObjectErrors
from edgekube.lib.clock import Clock
from edgekube.node.common.container_labels import pod_of
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.log.files import Rotation


async def rotate_logs(
    rotation: Rotation, containers: ContainerCache, *, period: float, errors: ObjectErrors, clock: Clock
) -> None:
    """Check the size of each container's log every `period` seconds, until canceled."""
    while True:
        await asyncio.sleep(period)
        for info in containers.all():
            with errors.isolate(pod_of(info.labels), component="log-rotation"):
                await rotation.sweep([info], clock())
