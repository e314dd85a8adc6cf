"""Approves kubelet CertificateSigningRequests, signs approved requests and deletes old ones."""

import asyncio
import base64

from edgekube.api.kinds.certificates_v1 import CERTIFICATE_SIGNING_REQUESTS
from edgekube.api.resource import Key, key_of
from edgekube.api.types import authorization_v1 as authorization
from edgekube.api.types import certificates_v1 as certificates
from edgekube.client.control.access_review import is_allowed
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.certificates import signers
from edgekube.server.controllers.certificates.conditions import condition_patch
from edgekube.server.controllers.context import ControllerContext

GROUP = "certificates.k8s.io"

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
        """Approve, sign or delete one CertificateSigningRequest.

        Return the seconds until the request expires and must be deleted.
        """
        request = self.requests.get(key)
        if request is None or request.metadata.deletion_timestamp:
            return None
        state = signers.request_state(request.status)
        state_entered_at = self._times.parse(signers.state_since(request))
        due = (state_entered_at or self._clock()) + signers.expiry_seconds(request)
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
        for permission, description in signers.auto_approval_permissions(request, info) if info else ():
            if await self._is_authorized(request, permission):
                message = f"Auto approving {description} after SubjectAccessReview."
                await self._add_condition(
                    request, "Approved", "AutoApproved", message, subresource="approval"
                )
                return

    async def _is_authorized(self, request: Request, permission: str) -> bool:
        spec = request.spec
        attributes = authorization.ResourceAttributes(
            group=GROUP, resource="certificatesigningrequests", verb="create", subresource=permission
        )
        desired = authorization.SubjectAccessReviewSpec(
            user=spec.username,
            uid=spec.uid,
            groups=spec.groups,
            extra=spec.extra,
            resource_attributes=attributes,
        )
        return await is_allowed(self._client, desired)

    async def _sign_request(self, request: Request) -> None:
        """Sign an approved request, or mark it as Failed if it breaks the signer's rules."""
        rule = signers.SIGNER_RULES.get(request.spec.signer_name)
        if rule is None or self._sign is None:
            return
        info = await asyncio.to_thread(signers.parse_request, request.spec.request)
        problem = rule(info, frozenset(request.spec.usages)) if info else "not a PEM certificate request"
        if problem:
            await self._add_condition(
                request, "Failed", "SignerValidationFailure", problem, subresource="status"
            )
            return
        sign = self._sign
        certificate = await asyncio.to_thread(
            sign, request.spec.request, request.spec.usages, signers.lifetime_seconds(request)
        )
        patch = {
            "metadata": {"resourceVersion": request.metadata.resource_version},
            "status": {"certificate": base64.b64encode(certificate).decode()},
        }
        await self._writer.patch(key_of(request), patch, subresource="status")

    async def _add_condition(
        self, request: Request, kind: str, reason: str, message: str, *, subresource: str
    ) -> None:
        patch = condition_patch(request, kind, reason, message, now=self._clock())
        await self._writer.patch(key_of(request), patch, subresource=subresource)


def build(context: ControllerContext) -> Controller[Key]:
    """Create the CertificateSigningRequest controller."""
    reconciler = CertificateSigningRequestReconciler(context)
    controller = Controller("certificate-requests", reconciler)
    controller.watch(reconciler.requests, lambda request: [key_of(request)])
    return controller
