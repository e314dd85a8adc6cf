"""ResourceQuota: the last admission plug-in, since it charges the object as the others left it."""

from edgekube.api.kinds.core_v1 import RESOURCE_QUOTAS
from edgekube.api.quota.evaluation import EVALUATORS, evaluator_of
from edgekube.apiserver.admission.quota.ledger import QuotaLedger, QuotaRequest, QuotaStorage
from edgekube.apiserver.base.admission import Attributes

RESIZE = "resize"
DEADLINE = "activeDeadlineSeconds"


class ResourceQuota:
    """Charges a write to the namespace's quotas, or rejects it."""

    verbs = frozenset({"create", "update"})
    resources: frozenset[str] = frozenset()

    def __init__(self, storage: QuotaStorage) -> None:
        self._storage = storage
        self._ledger = QuotaLedger(storage)

    def idle(self) -> bool:
        """Whether no namespace has a quota."""
        return self._storage.is_empty(RESOURCE_QUOTAS)

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden when a quota is exceeded."""
        target = attributes.target
        if not target.namespace:
            return
        # What only counts by number costs nothing more when it changes.
        if attributes.verb == "update" and target.row.group_resource not in EVALUATORS:
            return
        if target.row.plural == "pods" and _is_free_update(attributes):
            return
        if not await self._storage.list_stored(RESOURCE_QUOTAS, target.namespace):
            return
        evaluator = evaluator_of(target.row.group_resource)
        request = QuotaRequest(
            evaluator=evaluator, obj=attributes.obj, old=attributes.old, dry_run=attributes.dry_run
        )
        if refusal := await self._ledger.charge(target.namespace, request):
            raise attributes.forbid(refusal)
        attributes.on_failure.append(lambda: self._ledger.refund(target.namespace, request))


def _is_free_update(attributes: Attributes) -> bool:
    """A pod's cost changes only by resizing it, and its scope only by a first deadline."""
    if attributes.old is None or attributes.subresource == RESIZE:
        return False
    return DEADLINE in attributes.old["spec"] or DEADLINE not in attributes.obj["spec"]
