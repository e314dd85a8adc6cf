"""Watch the device health that a Dynamic Resource Allocation (DRA) driver reports.

This implements dra-health/v1 from k8s.io/kubelet. Version v1alpha1 has the same messages.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Annotated

from edgekube.agent.kubelet.plugins.dra_client import DraClient
from edgekube.agent.kubelet.plugins.dra_manager import HealthReport
from edgekube.api.types import core_v1
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.net import grpc

log = logging.getLogger(__name__)

HEALTH_SERVICES = ("v1.DRAResourceHealth", "v1alpha1.DRAResourceHealth")
STATES = {1: "Healthy", 2: "Unhealthy"}
VALID_SECONDS = 30
RETRY_SECONDS = 5.0
MAX_MESSAGE_LENGTH = 1024


class _DeviceIdentifier(Message, frozen=True):
    pool: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""


class _DeviceHealth(Message, frozen=True):
    device: Annotated[_DeviceIdentifier, 1] = _DeviceIdentifier()
    health: Annotated[int, 2] = 0
    timeout_seconds: Annotated[int, 4] = 0
    message: Annotated[str, 5] = ""


class _WatchResponse(Message, frozen=True):
    devices: Annotated[tuple[_DeviceHealth, ...], 1] = ()


async def follow_health(client: DraClient, report: Callable[[HealthReport], None]) -> None:
    """Pass a DRA driver's device health reports to the callback `report` until canceled.

    The callback gets an empty report when the driver's gRPC stream ends. The function returns if the driver
    does not support health reports.
    """
    method = f"/{client.health_service}/NodeWatchResources"
    while client.health_service:
        try:
            await grpc.watch(
                client.endpoint,
                method,
                request=Message(),
                reply=_WatchResponse,
                on_reply=lambda reply: report(_report(client.driver, reply)),
            )
        except grpc.RpcError as error:
            log.debug("cannot watch the device health of DRA driver %s: %s", client.driver, error)
            if error.code == grpc.Status.UNIMPLEMENTED:
                return
        report({})
        await asyncio.sleep(RETRY_SECONDS)


def _report(driver: str, reply: _WatchResponse) -> HealthReport:
    now = asyncio.get_running_loop().time()
    report = {}
    for each in reply.devices:
        name = f"{driver}/{each.device.pool}/{each.device.name}"
        health = core_v1.ResourceHealth(
            resource_id=name,
            health=STATES.get(each.health, "Unknown"),
            message=each.message[:MAX_MESSAGE_LENGTH],
        )
        report[name] = (health, now + (max(each.timeout_seconds, 0) or VALID_SECONDS))
    return report
