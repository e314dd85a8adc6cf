"""The ResourceQuota admission plugin.

It runs last, because it must charge the object in its final form.
"""

from edgekube.api.edge.pod_rollouts import SKIP_QUOTAS_ANNOTATION
from edgekube.api.kinds.core_v1 import RESOURCE_QUOTAS
from edgekube.api.quota.evaluation import EVALUATORS, evaluator_of
from edgekube.apiserver.admission.quota.ledger import QuotaLedger, QuotaRequest
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.registry.storage import ObjectStorage

RESIZE = "resize"
DEADLINE = "activeDeadlineSeconds"


class ResourceQuota:
    """Charges a write to the namespace's quotas, and rejects it if it exceeds one."""

    verbs = frozenset({"create", "update"})
    resources: frozenset[str] = frozenset()

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage
        self._ledger = QuotaLedger(storage)

    async def validate(self, attributes: Attributes) -> None:
        """Charge the write to the namespace's ResourceQuotas. Raise Forbidden if it exceeds a quota."""
        target = attributes.target
        if not target.namespace:
            return
        # An update does not change the usage of a resource that has only an object count quota.
        if attributes.verb == "update" and target.resource.group_resource not in EVALUATORS:
            return
        if target.resource.plural == "pods" and (_is_free_update(attributes) or _skips_quotas(attributes)):
            return
        if not await self._storage.list_stored(RESOURCE_QUOTAS, target.namespace):
            return
        evaluator = evaluator_of(target.resource.group_resource)
        request = QuotaRequest(
            evaluator=evaluator, obj=attributes.obj, old=attributes.old, dry_run=attributes.dry_run
        )
        if refusal := await self._ledger.charge(target.namespace, request):
            raise attributes.forbid(refusal, cause=request.cause)
        attributes.on_failure.append(lambda: self._ledger.refund(target.namespace, request))


def _skips_quotas(attributes: Attributes) -> bool:
    return attributes.dry_run and SKIP_QUOTAS_ANNOTATION in (
        attributes.obj["metadata"].get("annotations") or {}
    )


def _is_free_update(attributes: Attributes) -> bool:
    """Return whether a pod update cannot affect any quota.

    An update changes a pod's quota usage only if it resizes the pod. It changes which quota scopes match the
    pod only if it sets activeDeadlineSeconds for the first time.
    """
    if attributes.old is None or attributes.subresource == RESIZE:
        return False
    return DEADLINE in attributes.old["spec"] or DEADLINE not in attributes.obj["spec"]
