"""The messages of the device plugin API that the agent uses (deviceplugin/v1beta1/api.proto)."""

from typing import Annotated

from msgspec import field

from edgekube.lib.formats.protobuf import Message


class RegisterRequest(Message, frozen=True):
    """A plugin's request to register a resource. `endpoint` names its socket, next to kubelet.sock."""

    version: Annotated[str, 1] = ""
    endpoint: Annotated[str, 2] = ""
    resource_name: Annotated[str, 3] = ""


class DevicePluginOptions(Message, frozen=True):
    """The optional calls that a device plugin requires."""

    pre_start_required: Annotated[bool, 1] = False


class Device(Message, frozen=True):
    """A device that a device plugin reports, and its health ("Healthy" or "Unhealthy")."""

    id: Annotated[str, 1] = ""
    health: Annotated[str, 2] = ""


class ListAndWatchResponse(Message, frozen=True):
    """The complete list of a plugin's devices."""

    devices: Annotated[tuple[Device, ...], 1] = ()


class ContainerAllocateRequest(Message, frozen=True):
    """The devices to allocate to one container. PreStartContainerRequest has the same format."""

    devices_ids: Annotated[tuple[str, ...], 1] = ()


class AllocateRequest(Message, frozen=True):
    """A request to prepare devices for containers."""

    container_requests: Annotated[tuple[ContainerAllocateRequest, ...], 1] = ()


class Mount(Message, frozen=True):
    """A host path to mount into a container."""

    container_path: Annotated[str, 1] = ""
    host_path: Annotated[str, 2] = ""
    read_only: Annotated[bool, 3] = False


class DeviceSpec(Message, frozen=True):
    """A device file to add to a container. `permissions` is a combination of r, w and m."""

    container_path: Annotated[str, 1] = ""
    host_path: Annotated[str, 2] = ""
    permissions: Annotated[str, 3] = ""


class CDIDevice(Message, frozen=True):
    """A device identified by its Container Device Interface (CDI) name."""

    name: Annotated[str, 1] = ""


class ContainerAllocateResponse(Message, frozen=True):
    """The environment variables, mounts and devices to add to one container."""

    envs: Annotated[dict[str, str], 1] = field(default_factory=dict)
    mounts: Annotated[tuple[Mount, ...], 2] = ()
    devices: Annotated[tuple[DeviceSpec, ...], 3] = ()
    cdi_devices: Annotated[tuple[CDIDevice, ...], 5] = ()


class AllocateResponse(Message, frozen=True):
    """The response to an AllocateRequest."""

    container_responses: Annotated[tuple[ContainerAllocateResponse, ...], 1] = ()
