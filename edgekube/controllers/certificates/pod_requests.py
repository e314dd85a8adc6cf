"""Deletes old PodCertificateRequests; a node that still waits has its own made again."""

from edgekube.api.kinds.certificates_v1 import POD_CERTIFICATE_REQUESTS
from edgekube.api.resource import Key, key_of
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext

KEPT_SECONDS = 1800.0


class PodCertificateRequestCleaner:
    """Keys are requests."""

    def __init__(self, context: ControllerContext) -> None:
        self.requests = context.informers.of(POD_CERTIFICATE_REQUESTS)
        self._writer = ObjectWriter(context.client, self.requests)
        self._clock = context.clock
        self._times = context.recorded_times()

    async def reconcile(self, key: Key) -> float | None:
        """Delete a request, or return the seconds until that is due."""
        if (request := self.requests.get(key)) is not None:
            left = self._times.parse(request.metadata.creation_timestamp) + KEPT_SECONDS - self._clock()
            if left > 0:
                return left
            await self._writer.delete(request)
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = PodCertificateRequestCleaner(context)
    controller = Controller("pod-certificate-requests", logic)
    controller.watch(logic.requests, lambda request: [key_of(request)])
    return controller
