"""Evicts pods whose ResourceClaims do not tolerate a device's NoExecute taint (KEP-5055)."""

from collections import Counter
from collections.abc import Iterator

from edgekube.api.helpers.device_taints import (
    DeviceID,
    device_id,
    device_taints,
    device_tolerations,
    results_of,
    selects,
)
from edgekube.api.helpers.disruption_target import disruption_status
from edgekube.api.helpers.taints import NO_EXECUTE
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.resource_v1 import DEVICE_TAINT_RULES, RESOURCE_CLAIMS, RESOURCE_SLICES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, resource_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import format_time
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.devices.taint_rule_status import RuleEffect, is_settled, plan, would_evict
from edgekube.server.controllers.nodes.taint_eviction import evict, evict_at
from edgekube.server.controllers.pods import is_active


def _pool_of(resource_slice: resource_v1.ResourceSlice) -> tuple[str, str]:
    return resource_slice.spec.driver, resource_slice.spec.pool.name


class DeviceTaintReconciler:
    """Evicts pods that use tainted devices, and writes the status of DeviceTaintRules.

    `tolerationSeconds` is counted from when this server first saw the taint on a claim's device.
    """

    def __init__(self, context: ControllerContext) -> None:
        self.pods = context.informers.of(PODS)
        self.claims = context.informers.of(RESOURCE_CLAIMS)
        self.slices = context.informers.of(RESOURCE_SLICES)
        self.rules = context.informers.of(DEVICE_TAINT_RULES)
        self._by_pool = Index(self.slices, lambda each: [_pool_of(each)])
        self._writer = ObjectWriter(context.client, self.pods)
        self._events = context.events.recorder("device-taint-eviction-controller")
        self._clock = context.clock
        self._tick = context.tick
        self._first_seen: dict[Key, dict[core_v1.Taint, float]] = {}
        self._rule_writer = ObjectWriter(context.client, self.rules)
        self._evicted: Counter[Key] = Counter()
        self.controller: Controller[Key] = Controller("device-taint-eviction", self)

    async def reconcile(self, key: Key) -> float | None:
        """Reconcile a ResourceClaim if the key has a namespace, or else a DeviceTaintRule."""
        if key.namespace:
            return await self._evict(key)
        if (rule := self.rules.get(key)) is None:
            del self._evicted[key]
        elif not is_settled(rule):
            conditions = plan(rule, self._effect(rule), now=format_time(self._clock()))
            if conditions != rule.status.conditions:
                meta = {"resourceVersion": rule.metadata.resource_version}
                await self._rule_writer.patch(
                    key, {"metadata": meta, "status": {"conditions": conditions}}, subresource="status"
                )
        return None

    def evicting_rules(self, claim: resource_v1.ResourceClaim) -> list[Key]:
        """Return the keys of the DeviceTaintRules that evict the pods that use a ResourceClaim."""
        return [
            key_of(rule)
            for rule in self.rules
            if rule.spec.taint.effect == NO_EXECUTE and would_evict(rule, claim)
        ]

    async def _evict(self, key: Key) -> float | None:
        """Evict a ResourceClaim's pods if its toleration of a device taint is missing or expired.

        Returns:
            The seconds until the toleration expires, or None if no eviction is pending.
        """
        claim = self.claims.get(key)
        now = self._tick()
        previous = self._first_seen.pop(key, {})
        deadlines = []
        for result in results_of(claim) if claim else ():
            if taints := {taint: previous.get(taint, now) for taint in self._taints(device_id(result))}:
                self._first_seen.setdefault(key, {}).update(taints)
                deadlines.append(evict_at(device_tolerations(result.tolerations), taints, now))
        deadline = min((each for each in deadlines if each is not None), default=None)
        if claim is None or deadline is None:
            return None
        if deadline > now:
            return deadline - now
        for pod in self._pods_of(claim):
            self._events.normal(pod, "DeviceTaintManagerEviction", "Marking for deletion")
            message = "Device Taint manager: deleting due to NoExecute taint"
            status = disruption_status(
                pod, "DeletionByDeviceTaintManager", message=message, now=self._clock()
            )
            await evict(self._writer, pod, status=status)
            for rule in self.evicting_rules(claim):
                self._evicted[rule] += 1
                self.controller.queue.add(rule)
        return None

    def _pods_of(self, claim: resource_v1.ResourceClaim) -> Iterator[core_v1.Pod]:
        for consumer in claim.status.reserved_for:
            pod = self.pods.get(Key(claim.metadata.namespace, consumer.name))
            if pod is not None and pod.metadata.uid == consumer.uid and is_active(pod):
                yield pod

    def _effect(self, rule: resource_v1.DeviceTaintRule) -> RuleEffect:
        published = {DeviceID(*_pool_of(each), one.name) for each in self.slices for one in each.spec.devices}
        allocated = {device_id(result) for claim in self.claims for result in results_of(claim)}
        return RuleEffect(
            sum(selects(rule.spec.device_selector, device) for device in published),
            sum(selects(rule.spec.device_selector, device) for device in allocated),
            {
                key_of(pod)
                for claim in self.claims
                if would_evict(rule, claim)
                for pod in self._pods_of(claim)
            },
            self._evicted[key_of(rule)],
        )

    def _taints(self, name: DeviceID) -> list[core_v1.Taint]:
        slices = sorted(self._by_pool.of(name[:2]), key=lambda each: -each.spec.pool.generation)
        own = next(
            (one.taints for each in slices for one in each.spec.devices if one.name == name.device), ()
        )
        return [taint for taint in device_taints(name, own, rules=self.rules) if taint.effect == NO_EXECUTE]


def build(context: ControllerContext) -> Controller[Key]:
    """Create the device taint eviction controller."""
    reconciler = DeviceTaintReconciler(context)
    by_pool = Index(reconciler.claims, lambda claim: {(each.driver, each.pool) for each in results_of(claim)})
    controller = reconciler.controller
    controller.watch(reconciler.claims, lambda claim: [key_of(claim), *reconciler.evicting_rules(claim)])
    controller.watch(reconciler.slices, lambda each: [key_of(claim) for claim in by_pool.of(_pool_of(each))])
    controller.watch(reconciler.rules, lambda rule: [key_of(rule), *map(key_of, reconciler.claims)])
    controller.wait_for(reconciler.pods)
    return controller
