"""Register the plugin that listens on a socket in plugins_registry.

This implements pluginregistration/v1 from k8s.io/kubelet.
"""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated

from edgekube.agent.kubelet.plugins import csi_messages
from edgekube.agent.kubelet.plugins.device_plugin import check_registration
from edgekube.agent.kubelet.plugins.dra_client import SERVICES, DraClient
from edgekube.agent.kubelet.plugins.dra_health import HEALTH_SERVICES, follow_health
from edgekube.agent.kubelet.plugins.dra_manager import DraManager
from edgekube.api.helpers.csi import RegisteredDriver
from edgekube.api.helpers.node_labels import forbidden_labels
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.net import grpc

SERVICE = "/pluginregistration.Registration/"
DRIVER_NAME = r"[A-Za-z0-9][-A-Za-z0-9.]{0,62}"


class PluginRefused(EdgekubeError):
    """A plugin's registration was rejected."""


class PluginInfo(Message, frozen=True):
    """A plugin's description of itself. `type` is CSIPlugin, DRAPlugin or DevicePlugin."""

    type: Annotated[str, 1] = ""
    name: Annotated[str, 2] = ""
    endpoint: Annotated[str, 3] = ""
    supported_versions: Annotated[tuple[str, ...], 4] = ()


class RegistrationStatus(Message, frozen=True):
    """The result of a plugin's registration with the kubelet, which is sent to the plugin."""

    plugin_registered: Annotated[bool, 1] = False
    error: Annotated[str, 2] = ""


async def register(
    socket: Path,
    *,
    add_driver: Callable[[str, RegisteredDriver], None],
    add_devices: Callable[[str, str], None],
    dra: DraManager,
) -> None:
    """Identify the plugin at `socket`, register it, and notify it of the result.

    For a DRA driver that reports device health, this function then keeps watching those reports.

    Args:
        add_driver: Registers a CSI driver under its name.
        add_devices: Registers a device plugin, given its resource name and endpoint.

    Raises:
        EdgekubeError: The plugin was rejected or cannot be reached.
    """
    info = await grpc.call(socket, f"{SERVICE}GetInfo", Message(), reply=PluginInfo)
    endpoint = info.endpoint.removeprefix("unix://") or str(socket)
    refusal = ""
    client = None
    try:
        if info.type == "DevicePlugin":
            check_registration(info.name, info.supported_versions)
            add_devices(info.name, endpoint)
        elif info.type == "DRAPlugin":
            await dra.register(socket, client := _dra_client(info, endpoint))
        else:
            add_driver(info.name, await _driver(info, socket, endpoint=endpoint))
    except EdgekubeError as error:
        refusal = str(error)
    await grpc.call(
        socket, f"{SERVICE}NotifyRegistrationStatus", RegistrationStatus(not refusal, refusal), reply=Message
    )
    if refusal:
        raise PluginRefused(refusal)
    if client is not None:
        await follow_health(client, partial(dra.report_health, socket))


def _dra_client(info: PluginInfo, endpoint: str) -> DraClient:
    if not re.fullmatch(DRIVER_NAME, info.name):
        raise PluginRefused(f"{info.name!r} is not a valid DRA driver name")
    health = next((each for each in HEALTH_SERVICES if each in info.supported_versions), "")
    for service in SERVICES:
        if service in info.supported_versions:
            return DraClient(info.name, Path(endpoint), service, health)
    raise PluginRefused(f"DRA driver {info.name} supports none of the API versions {', '.join(SERVICES)}")


async def _driver(info: PluginInfo, socket: Path, *, endpoint: str) -> RegisteredDriver:
    if info.type != "CSIPlugin":
        raise PluginRefused(f"no handler registered for plugin type: {info.type}")
    if not any(version.removeprefix("v").startswith("1.") for version in info.supported_versions):
        raise PluginRefused(f"driver {info.name} does not support CSI 1.x")
    if not re.fullmatch(DRIVER_NAME, info.name):
        raise PluginRefused(f"{info.name!r} is not a valid CSI driver name")
    node = await grpc.call(
        Path(endpoint), "/csi.v1.Node/NodeGetInfo", Message(), reply=csi_messages.NodeGetInfoResponse
    )
    topology = node.accessible_topology.segments if node.accessible_topology else {}
    if forbidden := forbidden_labels(topology, {}):
        raise PluginRefused(f"a node is not allowed to set the topology labels {', '.join(forbidden)}")
    return RegisteredDriver(
        node_id=node.node_id,
        topology=topology,
        max_volumes=node.max_volumes_per_node,
        endpoint=endpoint,
        socket=str(socket),
    )
