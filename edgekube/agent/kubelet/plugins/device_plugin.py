"""Implement the kubelet's side of the device plugin API (k8s.io/kubelet, deviceplugin/v1beta1)."""

import asyncio
import logging
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.devices.manager import (
    DeviceAllocation,
    DeviceError,
    DeviceManager,
    DeviceOffer,
    cdi_device,
)
from edgekube.agent.kubelet.plugins import device_messages as api
from edgekube.host.runtime.spec import Device, Mount
from edgekube.lib.errors import LoggedCauses
from edgekube.lib.formats.protobuf import Message, decode
from edgekube.lib.net import grpc
from edgekube.lib.problems import EXPECTED

log = logging.getLogger(__name__)

VERSION = "v1beta1"
SERVICE = "/v1beta1.DevicePlugin/"
RETRY_SECONDS = 2.0
PRE_START_SECONDS = 30.0
_RESOURCE = re.compile(r"[a-z0-9]([-a-z0-9.]{0,240}[a-z0-9])?/[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")


def check_registration(resource: str, versions: Sequence[str]) -> None:
    """Raise DeviceError if a plugin's API version is unsupported or its resource name is invalid."""
    if VERSION not in versions:
        raise DeviceError(
            f"requested API version {', '.join(versions)} is not supported. The plugin must use {VERSION}"
        )
    if not _RESOURCE.fullmatch(resource) or "kubernetes.io/" in resource:
        raise DeviceError(f'the ResourceName "{resource}" is invalid')


async def serve_registration(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, registered: Callable[[str, str], None]
) -> None:
    """Serve a device plugin's connection to kubelet.sock.

    Args:
        registered: Called with the resource name and the file name of the plugin's socket.
    """

    def register(body: bytes) -> Message:
        request = decode(body, api.RegisterRequest)
        check_registration(request.resource_name, (request.version,))
        registered(request.resource_name, Path(request.endpoint).name)
        return Message()

    await grpc.serve(reader, writer, methods={"/v1beta1.Registration/Register": register})


async def follow_devices(socket: Path, resource: str, *, devices: DeviceManager) -> None:
    """Advertise a plugin's devices until its socket is removed.

    While the plugin does not respond, its devices are reported as unhealthy.

    Args:
        socket: The path of the plugin's socket.
        resource: The name of the extended resource that the plugin provides.
    """
    allocate = partial(_allocate, socket)
    health_by_id: dict[str, bool] = {}
    logged = LoggedCauses()

    def offer(reply: api.ListAndWatchResponse) -> None:
        nonlocal health_by_id
        health_by_id = {device.id: device.health == "Healthy" for device in reply.devices}
        logged.clear()
        healthy = tuple(name for name, is_healthy in health_by_id.items() if is_healthy)
        unhealthy = tuple(name for name, is_healthy in health_by_id.items() if not is_healthy)
        devices.offer(resource, DeviceOffer(healthy=healthy, unhealthy=unhealthy, allocate=allocate))

    while True:
        try:
            await grpc.watch(
                socket,
                f"{SERVICE}ListAndWatch",
                request=Message(),
                reply=api.ListAndWatchResponse,
                on_reply=offer,
            )
        except grpc.RpcError as error:
            if logged.add(str(error)):
                log.warning(
                    "cannot watch the devices of device plugin %s, retrying: %s",
                    resource,
                    error,
                    extra=EXPECTED,
                )
        devices.offer(resource, DeviceOffer(healthy=(), unhealthy=tuple(health_by_id), allocate=allocate))
        await asyncio.sleep(RETRY_SECONDS)
        if not await asyncio.to_thread(socket.exists):
            devices.offer(resource, DeviceOffer(healthy=(), allocate=allocate))
            return


async def _allocate(socket: Path, ids: Sequence[str]) -> DeviceAllocation:
    request = api.ContainerAllocateRequest(tuple(ids))
    try:
        options = await grpc.call(
            socket, f"{SERVICE}GetDevicePluginOptions", Message(), reply=api.DevicePluginOptions
        )
        reply = await grpc.call(
            socket, f"{SERVICE}Allocate", api.AllocateRequest((request,)), reply=api.AllocateResponse
        )
        if options.pre_start_required:
            await grpc.call(
                socket, f"{SERVICE}PreStartContainer", request, reply=Message, seconds=PRE_START_SECONDS
            )
    except grpc.RpcError as error:
        raise DeviceError(f"Allocate failed due to {error}") from error
    if not reply.container_responses:
        raise DeviceError("the device plugin's Allocate response has no entry for the container")
    response = reply.container_responses[0]
    # Prefer device files to CDI names, because files also work if Podman is too old for the plugin's CDI
    # version.
    cdi_devices = () if response.devices else tuple(cdi_device(each.name) for each in response.cdi_devices)
    return DeviceAllocation(
        devices=cdi_devices
        or tuple(
            Device(
                source=each.host_path,
                target=each.container_path or each.host_path,
                permissions=each.permissions or "rw",
            )
            for each in response.devices
        ),
        mounts=tuple(
            Mount(source=each.host_path, target=each.container_path, read_only=each.read_only)
            for each in response.mounts
        ),
        env=response.envs,
    )
