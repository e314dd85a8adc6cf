"""Charges requests to ResourceQuotas atomically, even with many concurrent writers.

Concurrent charges in one namespace are evaluated in order, and are then written with one compare-and-swap of
each quota's status. If a write fails after it was charged, the refund is written together with the next
charge. The refund is dropped if the quota's usage was recalculated in the meantime.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.errors import Conflict
from edgekube.api.kinds.core_v1 import RESOURCE_QUOTAS
from edgekube.api.quota import evaluation
from edgekube.api.resource import Key
from edgekube.apiserver.base.codec import encode
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.registry.strategy import strategy_of
from edgekube.apiserver.store.base import RevisionMismatch
from edgekube.lib.json_types import JsonObject

CHARGE_ATTEMPTS = 20
Cost = Mapping[str, str]


@dataclass(slots=True, kw_only=True, eq=False)
class QuotaRequest:
    """A write that must be charged to the quotas of its namespace."""

    evaluator: evaluation.Evaluator
    obj: JsonObject
    old: JsonObject | None
    dry_run: bool
    refusal: str | None = None
    """The reason for rejecting the write. It is "" if the write is allowed, and None before evaluation."""
    cause: str = ""
    paid: dict[str, Cost] = field(default_factory=dict)
    """The amount that was charged to each quota, by quota name."""


@dataclass(slots=True)
class _NamespaceAccount:
    """The pending increases and decreases of ResourceQuota usage in one namespace."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    waiting: list[QuotaRequest] = field(default_factory=list)
    refunds: dict[str, tuple[int, list[Cost]]] = field(default_factory=dict)
    written: dict[str, int] = field(default_factory=dict)


class QuotaLedger:
    """Updates the usage in ResourceQuotas, and batches concurrent changes into one write."""

    def __init__(self, storage: ObjectStorage) -> None:
        self._storage = storage
        self._accounts: dict[str, _NamespaceAccount] = {}

    async def charge(self, namespace: str, request: QuotaRequest) -> str:
        """Charge a write to the namespace's quotas.

        Returns:
            The reason why the write exceeds a quota, or "" if it is allowed.

        Raises:
            Conflict: Other writers kept changing the quotas.
        """
        account = self._accounts.setdefault(namespace, _NamespaceAccount())
        account.waiting.append(request)
        try:
            async with account.lock:
                if request.refusal is None:
                    await self._process_batch(namespace, account)
        except BaseException:
            if request in account.waiting:
                account.waiting.remove(request)
            self.refund(namespace, request)
            raise
        assert request.refusal is not None
        return request.refusal

    def refund(self, namespace: str, request: QuotaRequest) -> None:
        """Queue a refund of the quota usage that was charged for an object that was not stored.

        The usage is subtracted together with the next charge in the namespace.
        """
        account = self._accounts.get(namespace)
        if account is None:
            return
        for name, cost in request.paid.items():
            last = account.written.get(name, 0)
            revision, costs = account.refunds.get(name, (last, []))
            account.refunds[name] = (last, [*costs, cost] if revision == last else [cost])
        request.paid = {}

    async def _process_batch(self, namespace: str, account: _NamespaceAccount) -> None:
        """Charge all waiting writes to a namespace's ResourceQuotas, and retry after a conflict."""
        batch = account.waiting
        account.waiting = []
        try:
            for _ in range(CHARGE_ATTEMPTS):
                if await self._try_batch(namespace, account, batch):
                    return
                # An attempt can fail without suspending. Yield, so that the competing write can reach the
                # watch cache before the next attempt reads the quotas from it.
                await asyncio.sleep(0)
        except BaseException:
            # Requeue the undecided requests, so that their own tasks evaluate them again.
            account.waiting = [r for r in batch if r.refusal is None] + account.waiting
            raise
        raise Conflict(
            f"cannot update the resource quotas of namespace {namespace} because they change too "
            "often. Retry the request",
            retry_after=1,
        )

    async def _try_batch(
        self, namespace: str, account: _NamespaceAccount, batch: Sequence[QuotaRequest]
    ) -> bool:
        """Try once to charge a batch of writes to the namespace's ResourceQuotas.

        Returns:
            False if another writer changed one of the quotas in the meantime.
        """
        found = await self._storage.list_stored(RESOURCE_QUOTAS, namespace)
        trees: dict[str, JsonObject] = {}
        before: dict[str, tuple[JsonObject, int]] = {}
        refund_counts: dict[str, int] = {}
        for stored in found:
            tree = stored.tree()
            name = tree["metadata"]["name"]
            before[name] = (tree, stored.revision)
            refund_revision, costs = account.refunds.get(name, (0, []))
            due = costs if refund_revision == stored.revision else []
            refund_counts[name] = len(costs)
            trees[name] = _apply_refunds(tree, due)
        decisions = [(request, _evaluate(trees, request)) for request in batch]
        for name, tree in trees.items():
            old, revision = before[name]
            if tree == old:
                continue
            key = Key(namespace, name)
            if not await self._write(account, key, tree, revision=revision, refund_count=refund_counts[name]):
                return False
            for request, decision in decisions:
                request.paid.update({n: cost for n, cost in decision.charges if n == name})
        for request, decision in decisions:
            request.refusal = decision.refusal
            request.cause = decision.cause
            if decision.refusal:
                self.refund(namespace, request)
        return True

    async def _write(
        self, account: _NamespaceAccount, key: Key, tree: JsonObject, *, revision: int, refund_count: int
    ) -> bool:
        durability = strategy_of(RESOURCE_QUOTAS).status_durability
        try:
            stored = await self._storage.write(
                RESOURCE_QUOTAS, key, encode(tree), expected=revision, durability=durability
            )
        except RevisionMismatch:
            return False
        account.written[key.name] = stored.revision
        # Refunds that were queued during the write are not included in it, so keep them.
        later = account.refunds.pop(key.name, (0, []))[1][refund_count:]
        if later:
            account.refunds[key.name] = (stored.revision, later)
        return True


def _apply_refunds(tree: JsonObject, costs: Sequence[Cost]) -> JsonObject:
    for cost in costs:
        tree = evaluation.refunded(tree, cost)
    return tree


def _evaluate(trees: dict[str, JsonObject], request: QuotaRequest) -> evaluation.QuotaDecision:
    """Decide whether one write fits into the quotas, and add its cost to their usage.

    If an earlier attempt already charged this write to a quota, that quota is not charged again.

    Args:
        trees: The ResourceQuotas by name, which are updated in place. Their usage includes the earlier writes
            of the same batch.
    """
    quotas: list[Any] = [
        evaluation.refunded(tree, request.paid[name]) if name in request.paid else tree
        for name, tree in trees.items()
    ]
    decision = evaluation.decide(quotas, request.evaluator, request.obj, request.old)
    if decision.refusal or request.dry_run:
        return evaluation.QuotaDecision(decision.refusal, cause=decision.cause)
    charges = tuple((name, cost) for name, cost in decision.charges if name not in request.paid)
    for name, cost in charges:
        trees[name] = evaluation.charged(trees[name], cost)
    return evaluation.QuotaDecision(charges=charges)
