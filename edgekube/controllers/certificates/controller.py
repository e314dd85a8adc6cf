"""CertificateSigningRequest controller: approves kubelets' requests, signs approved ones, deletes old ones."""

import asyncio
import base64

from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import Key, Resource, Scope, key_of
from edgekube.api.types import authorization_v1 as authorization
from edgekube.api.types import certificates_v1 as certificates
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.certificates import signers
from edgekube.controllers.certificates.conditions import condition_patch
from edgekube.controllers.context import ControllerContext

GROUP = "certificates.k8s.io"
REVIEWS = Resource(
    "authorization.k8s.io",
    "v1",
    "SubjectAccessReview",
    "subjectaccessreviews",
    authorization.SubjectAccessReview,
    scope=Scope.CLUSTER,
)

Request = certificates.CertificateSigningRequest


class CertificateSigningRequestReconciler:
    """Approves, signs and deletes CertificateSigningRequests."""

    def __init__(self, context: ControllerContext) -> None:
        self.requests = context.informers.of(CERTIFICATE_SIGNING_REQUESTS)
        self._client = context.client
        self._writer = ObjectWriter(context.client, self.requests)
        self._clock = context.clock
        self._times = context.recorded_times()
        self._sign = context.options.sign

    async def reconcile(self, key: Key) -> float | None:
        """Process one request; return the seconds until it expires."""
        request = self.requests.get(key)
        if request is None:
            return None
        state = signers.request_state(request.status)
        begun = self._times.parse(signers.state_since(request))
        due = (begun or self._clock()) + signers.expiry_seconds(request)
        if due <= self._clock():
            await self._writer.delete(request)
            return None
        if state == "Pending":
            await self._approve(request)
        elif state == "Approved":
            await self._sign_request(request)
        return due - self._clock()

    async def _approve(self, request: Request) -> None:
        """Approve a kubelet's client certificate request if its user is authorized."""
        if request.spec.signer_name != signers.KUBELET_CLIENT:
            return
        info = await asyncio.to_thread(signers.parse_request, request.spec.request)
        for right, what in signers.auto_approval_permissions(request, info) if info else ():
            if await self._is_authorized(request, right):
                message = f"Auto approving {what} after SubjectAccessReview."
                await self._condition(request, "Approved", "AutoApproved", message, part="approval")
                return

    async def _is_authorized(self, request: Request, right: str) -> bool:
        spec = request.spec
        attributes = authorization.ResourceAttributes(
            group=GROUP, resource="certificatesigningrequests", verb="create", subresource=right
        )
        desired = authorization.SubjectAccessReviewSpec(
            user=spec.username,
            uid=spec.uid,
            groups=spec.groups,
            extra=spec.extra,
            resource_attributes=attributes,
        )
        review = await self._client.create(REVIEWS, authorization.SubjectAccessReview(spec=desired))
        return bool(review.status and review.status.allowed)

    async def _sign_request(self, request: Request) -> None:
        """Sign an approved request, or set the Failed condition."""
        rule = signers.SIGNER_RULES.get(request.spec.signer_name)
        if rule is None or self._sign is None:
            return
        info = await asyncio.to_thread(signers.parse_request, request.spec.request)
        wrong = rule(info, frozenset(request.spec.usages)) if info else "not a PEM certificate request"
        if wrong:
            await self._condition(request, "Failed", "SignerValidationFailure", wrong, part="status")
            return
        sign = self._sign
        made = await asyncio.to_thread(
            sign, request.spec.request, request.spec.usages, signers.lifetime_seconds(request)
        )
        patch = {
            "metadata": {"resourceVersion": request.metadata.resource_version},
            "status": {"certificate": base64.b64encode(made).decode()},
        }
        await self._writer.patch(key_of(request), patch, subresource="status")

    async def _condition(self, request: Request, kind: str, reason: str, message: str, *, part: str) -> None:
        patch = condition_patch(request, kind, reason, message, now=self._clock())
        await self._writer.patch(key_of(request), patch, subresource=part)


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = CertificateSigningRequestReconciler(context)
    controller = Controller("certificate-requests", logic)
    controller.watch(logic.requests, lambda request: [key_of(request)])
    return controller
