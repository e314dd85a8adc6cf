"""A client for the Dynamic Resource Allocation (DRA) drivers on this node.

It implements dra/v1 from k8s.io/kubelet. Version v1beta1 has the same messages.
"""

from pathlib import Path
from typing import Annotated, NamedTuple

from edgekube.agent.kubelet.devices.manager import DeviceError
from edgekube.api.types import meta_v1
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.net import grpc

SERVICES = ("v1.DRAPlugin", "v1beta1.DRAPlugin")
CALL_TIMEOUT_SECONDS = 45.0


class Claim(Message, frozen=True):
    """A reference to a ResourceClaim, which the driver reads from the API server."""

    namespace: Annotated[str, 1] = ""
    uid: Annotated[str, 2] = ""
    name: Annotated[str, 3] = ""


class ClaimsRequest(Message, frozen=True):
    """The message format of both NodePrepareResourcesRequest and NodeUnprepareResourcesRequest."""

    claims: Annotated[tuple[Claim, ...], 1] = ()


class Device(Message, frozen=True):
    """A device that a DRA driver has prepared for a ResourceClaim.

    If `request_names` is empty, the device applies to all device requests of the claim.
    """

    request_names: Annotated[tuple[str, ...], 1] = ()
    cdi_device_ids: Annotated[tuple[str, ...], 4] = ()


class _Prepared(Message, frozen=True):
    devices: Annotated[tuple[Device, ...], 1] = ()
    error: Annotated[str, 2] = ""


class _PreparedEntry(Message, frozen=True):
    uid: Annotated[str, 1] = ""
    result: Annotated[_Prepared, 2] = _Prepared()


class _PrepareResponse(Message, frozen=True):
    claims: Annotated[tuple[_PreparedEntry, ...], 1] = ()


class _Unprepared(Message, frozen=True):
    error: Annotated[str, 1] = ""


class _UnpreparedEntry(Message, frozen=True):
    uid: Annotated[str, 1] = ""
    result: Annotated[_Unprepared, 2] = _Unprepared()


class _UnprepareResponse(Message, frozen=True):
    claims: Annotated[tuple[_UnpreparedEntry, ...], 1] = ()


class DraClient(NamedTuple):
    """A client for one instance of a DRA driver. Its calls are idempotent and may raise DeviceError."""

    driver: str
    endpoint: Path
    service: str
    health_service: str = ""

    async def prepare(self, claim: meta_v1.ObjectMeta) -> tuple[Device, ...]:
        """Prepare a claim's devices for use by containers."""
        result = await self._call("NodePrepareResources", claim, reply=_PrepareResponse)
        assert isinstance(result, _Prepared)
        return result.devices

    async def unprepare(self, claim: meta_v1.ObjectMeta) -> None:
        """Release the devices that were prepared for a claim."""
        await self._call("NodeUnprepareResources", claim, reply=_UnprepareResponse)

    async def _call(
        self, method: str, claim: meta_v1.ObjectMeta, *, reply: type[_PrepareResponse | _UnprepareResponse]
    ) -> Message:
        request = ClaimsRequest((Claim(claim.namespace, claim.uid, claim.name),))
        path = f"/k8s.io.kubelet.pkg.apis.dra.{self.service}/{method}"
        failed = f"{method} failed for ResourceClaim {claim.name}"
        try:
            response: _PrepareResponse | _UnprepareResponse = await grpc.call(
                self.endpoint, path, request, reply=reply, seconds=CALL_TIMEOUT_SECONDS
            )
        except grpc.RpcError as error:
            raise DeviceError(f"{failed}: {error}") from error
        for entry in response.claims:
            if entry.result.error:
                raise DeviceError(f"{failed}: {entry.result.error[:1000]}")
            if entry.uid == claim.uid:
                return entry.result
        raise DeviceError(f"{failed}: the response of driver {self.driver} has no result for this claim")
