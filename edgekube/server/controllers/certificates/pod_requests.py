"""Deletes old PodCertificateRequests.

If a node is still waiting for the certificate, the node creates the request again.
"""

from edgekube.api.kinds.certificates_v1 import POD_CERTIFICATE_REQUESTS
from edgekube.api.resource import Key, key_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext

RETENTION_SECONDS = 1800.0


class PodCertificateRequestCleaner:
    """Deletes PodCertificateRequests 30 minutes after they were created."""

    def __init__(self, context: ControllerContext) -> None:
        self.requests = context.informers.of(POD_CERTIFICATE_REQUESTS)
        self._writer = ObjectWriter(context.client, self.requests)
        self._clock = context.clock
        self._times = context.recorded_times()

    async def reconcile(self, key: Key) -> float | None:
        """Delete a PodCertificateRequest if it is older than the retention period.

        Otherwise, return the seconds until that period ends.
        """
        if (request := self.requests.get(key)) is not None:
            remaining = (
                self._times.parse(request.metadata.creation_timestamp) + RETENTION_SECONDS - self._clock()
            )
            if remaining > 0:
                return remaining
            await self._writer.delete(request)
        return None


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that deletes old PodCertificateRequests."""
    reconciler = PodCertificateRequestCleaner(context)
    controller = Controller("pod-certificate-requests", reconciler)
    controller.watch(reconciler.requests, lambda request: [key_of(request)])
    return controller
