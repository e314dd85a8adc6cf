"""Choose devices on one node for a pod's ResourceClaims, using a backtracking search.

This follows k8s.io/dynamic-resource-allocation/structured. The functions in this module do no I/O.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from edgekube.api.cel import CostExceeded
from edgekube.api.helpers.device_taints import device_tolerations
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, find_untolerated_taint
from edgekube.api.types import resource_v1
from edgekube.lib.errors import EdgekubeError
from edgekube.server.scheduler.devices.capacity import DeviceShare, has_room, share_of
from edgekube.server.scheduler.devices.pools import PoolDevice
from edgekube.server.scheduler.devices.selectors import DeviceSelectors

MAX_RESULTS = 32
"""The maximum number of devices for one claim."""
MAX_POD_RESULTS = 128
"""The maximum number of devices for all claims of a pod."""
MAX_STEPS = 100_000
"""The search budget for one pod across all nodes.

It is limited because the scheduler shares its thread with the API server.
"""
Alternative = resource_v1.ExactDeviceRequest | resource_v1.DeviceSubRequest
Allocations = Mapping[tuple[str, str], Sequence[DeviceShare]]
"""The existing allocations, by (driver, pool)."""


class AllocationError(EdgekubeError):
    """No devices can be allocated for a pod's ResourceClaims. The message gives the reason."""


class DeviceChoice(NamedTuple):
    """A device that was chosen for one request of a ResourceClaim.

    `request` is the request's name, followed by `/<alternative>` if the request lists `firstAvailable`
    alternatives. `rank` is the index of the chosen alternative, starting at 0.
    """

    claim: resource_v1.ResourceClaim
    request: str
    alternative: Alternative
    rank: int
    device: PoolDevice
    share: DeviceShare

    @property
    def admin_access(self) -> bool:
        """Whether the claim requests the device with `adminAccess`.

        Such a request can get a device that is in use, and does not make the device unavailable to other
        claims.
        """
        return isinstance(self.alternative, resource_v1.ExactDeviceRequest) and bool(
            self.alternative.admin_access
        )

    def is_among(self, requests: Sequence[str]) -> bool:
        """Return True if the request for which this device was chosen is named in `requests`.

        `requests` comes from a constraint or a configuration in the claim. An empty list means all requests.
        """
        return not requests or self.request in requests or self.request.partition("/")[0] in requests


Choices = tuple[DeviceChoice, ...]


class Allocator:
    """Finds devices for the ResourceClaims of one pod.

    The constructor and `allocate` raise AllocationError if the claims are invalid or too expensive to
    evaluate.
    """

    def __init__(
        self, claims: Sequence[resource_v1.ResourceClaim], classes: Mapping[str, resource_v1.DeviceClass]
    ) -> None:
        self._classes = classes
        self._requests = [
            (claim, each) for claim in claims if claim.spec.devices for each in claim.spec.devices.requests
        ]
        self.selectors = DeviceSelectors()
        self._steps = 0
        if len(self._requests) > MAX_POD_RESULTS:
            raise AllocationError(
                f"the pod's ResourceClaims exceed the limit of {MAX_POD_RESULTS} device requests"
            )
        for _, request in self._requests:
            for name, alternative in _alternatives(request):
                if alternative.device_class_name not in classes:
                    raise AllocationError(
                        f"request {name}: device class {alternative.device_class_name} does not exist"
                    )

    def allocate(self, devices: Sequence[PoolDevice], taken: Allocations) -> Choices | None:
        """Choose devices for all requests in the pod's ResourceClaims.

        Return None if the requests cannot be satisfied. `taken` holds the existing allocations.
        """
        try:
            return self._extend(0, (), devices=devices, taken=taken)
        except CostExceeded as error:
            raise AllocationError("the claims' CEL selectors exceed the evaluation cost limit") from error

    def _extend(
        self, number: int, chosen: Choices, *, devices: Sequence[PoolDevice], taken: Allocations
    ) -> Choices | None:
        """Add devices for the requests from index `number` on to `chosen`, with backtracking."""
        if number == len(self._requests):
            return chosen
        for candidates, count in self._options(number, devices):
            free = [each for each in candidates if self._fits(each, chosen, taken=taken)]
            for tried in self._pick(free, count, chosen=chosen, taken=taken):
                if found := self._extend(number + 1, tried, devices=devices, taken=taken):
                    return found
        return None

    def _pick(
        self, free: Sequence[DeviceChoice], count: int, *, chosen: Choices, taken: Allocations
    ) -> Iterator[Choices]:
        """Yield every valid way to add `count` devices from `free` to the devices in `chosen`."""
        if not count:
            yield chosen
            return
        for index in range(len(free) - count + 1):
            if self._fits(free[index], chosen, taken=taken):
                yield from self._pick(
                    free[index + 1 :], count - 1, chosen=(*chosen, free[index]), taken=taken
                )

    def _options(
        self, number: int, devices: Sequence[PoolDevice]
    ) -> Iterator[tuple[list[DeviceChoice], int]]:
        """Yield (matching devices, number of devices needed) for each alternative of a device request.

        `number` is the index of the device request among all requests in the pod's ResourceClaims. A request
        with `firstAvailable` yields one pair per alternative.
        """
        claim, request = self._requests[number]
        for rank, (name, alternative) in enumerate(_alternatives(request)):
            selectors = (*self._classes[alternative.device_class_name].spec.selectors, *alternative.selectors)
            self._spend(len(devices) * max(len(selectors), 1))
            selected = [
                DeviceChoice(claim, name, alternative, rank, each, share)
                for each in devices
                if all(self.selectors.selects(selector, each) for selector in selectors)
                and (share := share_of(each, alternative.capacity))
            ]
            count = len(selected) if alternative.allocation_mode == "All" else alternative.count or 1
            if 0 < count <= MAX_RESULTS:
                yield selected, count

    def _fits(self, choice: DeviceChoice, chosen: Choices, *, taken: Allocations) -> bool:
        device = choice.device
        pool = choice.device.id[:2]
        same_claim = [each for each in chosen if each.claim is choice.claim]
        constraints = choice.claim.spec.devices.constraints if choice.claim.spec.devices else ()
        others = [each.share for each in chosen if each.device.id[:2] == pool and not each.admin_access]
        others += taken.get(pool, ())
        counted = 1 + len(device.consumption[device.id.device]) + len(choice.share.consumed or ())
        self._spend(
            2
            + len(device.taints)
            + (1 + len(same_claim)) * len(constraints)
            + (len(chosen) + len(others) * counted) // 16
        )
        if len(same_claim) >= MAX_RESULTS or len(chosen) >= MAX_POD_RESULTS or not _tolerates(choice):
            return False
        if not all(_meets(constraint, (*same_claim, choice)) for constraint in constraints):
            return False
        if choice.admin_access:
            return all(each.device.id != device.id for each in same_claim)
        return has_room(device, choice.share, others=others)

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > MAX_STEPS:
            raise AllocationError(
                "the search for devices was stopped, because the pod's ResourceClaims allow too many "
                "combinations of devices"
            )


def _alternatives(request: resource_v1.DeviceRequest) -> list[tuple[str, Alternative]]:
    if request.exactly is not None:
        return [(request.name, request.exactly)]
    return [(f"{request.name}/{each.name}", each) for each in request.first_available]


def _tolerates(choice: DeviceChoice) -> bool:
    taints = choice.device.taints
    return not taints or not find_untolerated_taint(
        taints, device_tolerations(choice.alternative.tolerations), (NO_SCHEDULE, NO_EXECUTE)
    )


def _meets(constraint: resource_v1.DeviceConstraint, chosen: Choices) -> bool:
    name = constraint.match_attribute or constraint.distinct_attribute
    values = [_attribute(each.device, name) for each in chosen if each.is_among(constraint.requests)]
    return not values or (
        None not in values and len(set(values)) == (1 if constraint.match_attribute else len(values))
    )


def _attribute(device: PoolDevice, name: str) -> resource_v1.DeviceAttribute | None:
    attributes = device.spec.attributes
    return attributes.get(name) or attributes.get(name.removeprefix(f"{device.id.driver}/"))
