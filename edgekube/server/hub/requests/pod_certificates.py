"""Creates PodCertificateRequests for nodes, and returns the issued certificates (KEP-4317).

A node supplies only the public key. The server copies all other fields that a signer relies on from the Pod
object. It allows one request at a time for each projected volume source. Nodes therefore need no permissions
for PodCertificateRequests.
"""

import asyncio
from hashlib import blake2b

import msgspec

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds.certificates_v1 import POD_CERTIFICATE_REQUESTS
from edgekube.api.kinds.core_v1 import NODES, PODS, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.api.types.certificates_v1 import PodCertificateRequest, PodCertificateRequestSpec
from edgekube.client.control.informer import Informers
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock, parse_time
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.lib.pod_pki import read_certificates
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket
from edgekube.protocol.wire import PodCertificate, PodCertificateOrder

REQUESTS_PER_SECOND = 0.2
"""The rate limit for new requests from one node. Each request is written to flash and signed."""
REQUEST_BURST = 256
"""The number of new requests that one node can make in a burst."""
MIN_REFRESH_SECONDS = 300.0
"""The minimum time until a node refreshes a certificate, even if the clocks of the server and the signer
disagree.
"""


class PodCertificateHandler:
    """Handles the requests of nodes for pod certificates."""

    def __init__(self, client: Client, informers: Informers, *, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._pods = informers.of(PODS)
        self._writer = ObjectWriter(client, informers.of(POD_CERTIFICATE_REQUESTS))
        self._budgets = SourceBuckets(TokenBucket(REQUESTS_PER_SECOND, REQUEST_BURST))

    async def handle(self, node: str, body: bytes) -> bytes:
        """Return the encoded PodCertificate for an encoded PodCertificateOrder.

        Raises:
            StatusError: The request is not allowed, or the signer has denied it or has not answered yet.
        """
        order = decode_msgpack(body, PodCertificateOrder)
        await self._pods.synced.wait()
        pod = self._pods.get(Key(order.namespace, order.pod))
        if pod is None or pod.spec.node_name != node or (source := _source(pod, order)) is None:
            raise Forbidden(f'node "{node}" can only request the certificates that its pods mount')
        request = await self._writer.get_live(Key(order.namespace, _name(order)))
        if request is None or request.spec.stub_pkcs10_request != order.stub:
            if not self._budgets.take(node, asyncio.get_running_loop().time()):
                raise Forbidden(f'node "{node}" requests certificates too often')
            if request is not None:
                await self._writer.delete(request)
            request = await self._writer.create(await self._request(order, pod, source=source))
        return msgspec.msgpack.encode(_certificate(request, self._clock()))

    async def _request(
        self, order: PodCertificateOrder, pod: core_v1.Pod, *, source: core_v1.PodCertificateProjection
    ) -> PodCertificateRequest:
        node = await self._client.get(NODES, Key("", pod.spec.node_name))
        account = await self._client.get(
            SERVICE_ACCOUNTS, Key(order.namespace, pod.spec.service_account_name)
        )
        owner = meta_v1.OwnerReference(api_version="v1", kind="Pod", name=order.pod, uid=order.uid)
        return PodCertificateRequest(
            metadata=meta_v1.ObjectMeta(
                name=_name(order), namespace=order.namespace, owner_references=(owner,)
            ),
            spec=PodCertificateRequestSpec(
                signer_name=source.signer_name,
                max_expiration_seconds=source.max_expiration_seconds,
                unverified_user_annotations=source.user_annotations,
                stub_pkcs10_request=order.stub,
                pod_name=order.pod,
                pod_uid=order.uid,
                node_name=node.metadata.name,
                node_uid=node.metadata.uid,
                service_account_name=account.metadata.name,
                service_account_uid=account.metadata.uid,
            ),
        )


def _source(pod: core_v1.Pod, order: PodCertificateOrder) -> core_v1.PodCertificateProjection | None:
    """Return the podCertificate volume source for which a node requests a certificate.

    Return None if the request is not valid. Requests for mirror pods are never valid, because the node
    creates those pods itself and they have no ServiceAccount.
    """
    if (
        pod.metadata.uid != order.uid
        or pod.status.phase in TERMINAL_PHASES
        or not pod.spec.service_account_name
    ):
        return None
    for volume in pod.spec.volumes:
        if (
            volume.name == order.volume
            and volume.projected
            and 0 <= order.source < len(volume.projected.sources)
        ):
            return volume.projected.sources[order.source].pod_certificate
    return None


def _name(order: PodCertificateOrder) -> str:
    digest = blake2b(f"{order.uid}/{order.volume}/{order.source}".encode(), digest_size=8).hexdigest()
    return f"{order.pod[:128].rstrip('.')}-{digest}"


def _certificate(request: PodCertificateRequest, now: float) -> PodCertificate:
    status = request.status
    description = f"PodCertificateRequest {request.metadata.name}"
    if not status.conditions:
        raise ServiceUnavailable(f"{description} is waiting for the signer {request.spec.signer_name}")
    if (condition := status.conditions[0]).type != "Issued":
        raise Forbidden(f"{description}: {condition.type}: {condition.reason}: {condition.message}"[:1024])
    refresh_seconds = parse_time(status.begin_refresh_at) - max(now, parse_time(status.not_before))
    chain = "".join(each.pem for each in read_certificates(status.certificate_chain))
    return PodCertificate(chain, max(refresh_seconds, MIN_REFRESH_SECONDS))
