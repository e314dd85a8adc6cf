"""Messages of the device plug-in API, as far as they are used (deviceplugin/v1beta1/api.proto)."""

from typing import Annotated

from msgspec import field

from edgekube.lib.formats.protobuf import Message


class RegisterRequest(Message, frozen=True):
    """A plug-in's resource, and the name of its socket beside kubelet.sock."""

    version: Annotated[str, 1] = ""
    endpoint: Annotated[str, 2] = ""
    resource_name: Annotated[str, 3] = ""


class DevicePluginOptions(Message, frozen=True):
    """Which optional calls a plug-in wants."""

    pre_start_required: Annotated[bool, 1] = False


class Device(Message, frozen=True):
    """A device; `health` is Healthy or Unhealthy."""

    id: Annotated[str, 1] = ""
    health: Annotated[str, 2] = ""


class ListAndWatchResponse(Message, frozen=True):
    """All devices of a plug-in."""

    devices: Annotated[tuple[Device, ...], 1] = ()


class ContainerAllocateRequest(Message, frozen=True):
    """The devices of one container; a PreStartContainerRequest is the same."""

    devices_ids: Annotated[tuple[str, ...], 1] = ()


class AllocateRequest(Message, frozen=True):
    """Devices to prepare."""

    container_requests: Annotated[tuple[ContainerAllocateRequest, ...], 1] = ()


class Mount(Message, frozen=True):
    """A path of the node for a container."""

    container_path: Annotated[str, 1] = ""
    host_path: Annotated[str, 2] = ""
    read_only: Annotated[bool, 3] = False


class DeviceSpec(Message, frozen=True):
    """A device file for a container; `permissions` of r, w and m."""

    container_path: Annotated[str, 1] = ""
    host_path: Annotated[str, 2] = ""
    permissions: Annotated[str, 3] = ""


class CDIDevice(Message, frozen=True):
    """A device by its CDI name."""

    name: Annotated[str, 1] = ""


class ContainerAllocateResponse(Message, frozen=True):
    """What one container gets."""

    envs: Annotated[dict[str, str], 1] = field(default_factory=dict)
    mounts: Annotated[tuple[Mount, ...], 2] = ()
    devices: Annotated[tuple[DeviceSpec, ...], 3] = ()
    cdi_devices: Annotated[tuple[CDIDevice, ...], 5] = ()


class AllocateResponse(Message, frozen=True):
    """The answer to an AllocateRequest."""

    container_responses: Annotated[tuple[ContainerAllocateResponse, ...], 1] = ()
