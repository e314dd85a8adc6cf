"""Chooses devices of one node for claims, by backtracking (k8s.io/dynamic-resource-allocation/structured). Pure."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from edgekube.api.cel import Budget, CelError, CostExceeded, compile_expression
from edgekube.api.devices import CLASS_SELECTORS, DRIVER
from edgekube.api.types import resource_v1
from edgekube.lib.errors import EdgekubeError

MAX_RESULTS = 32
"""Devices, and so requests, of one pod."""
MAX_STEPS, CEL_TURNS, CEL_SECONDS = 100_000, 5_000, 0.05
"""What one pod's claims may cost on all nodes together: the scheduler shares its thread with the API."""
Alternative = resource_v1.ExactDeviceRequest | resource_v1.DeviceSubRequest


class AllocationError(EdgekubeError):
    """The claims cannot be allocated on any node as they are written."""


class DeviceChoice(NamedTuple):
    """A device for a request (`name` or `name/alternative`) of a claim."""

    claim: resource_v1.ResourceClaim
    request: str
    device: resource_v1.Device


class Allocator:
    """Allocates the claims of one pod; raises AllocationError."""

    def __init__(
        self, claims: Sequence[resource_v1.ResourceClaim], classes: Mapping[str, resource_v1.DeviceClass]
    ) -> None:
        self._classes = classes
        self._requests = [
            (claim, each) for claim in claims if claim.spec.devices for each in claim.spec.devices.requests
        ]
        self._budget, self._steps = Budget(CEL_TURNS, seconds=CEL_SECONDS), 0
        self._verdicts: dict[tuple[str, tuple[tuple[str, str], ...]], bool] = {}
        self.selector_error = ""
        """Why a selector could not be evaluated for some device, which then is not selected."""
        if len(self._requests) > MAX_RESULTS:
            raise AllocationError(f"the claims have more than {MAX_RESULTS} requests")
        for _, request in self._requests:
            for name, wanted in _alternatives(request):
                if wanted.device_class_name not in classes:
                    raise AllocationError(
                        f"request {name}: device class {wanted.device_class_name} does not exist"
                    )

    def allocate(
        self, devices: Sequence[resource_v1.Device], taken: Collection[str]
    ) -> Sequence[DeviceChoice] | None:
        """Return devices for all requests, None if there are none such; `taken` are names of allocated ones."""

        def extend(number: int, chosen: tuple[DeviceChoice, ...]) -> tuple[DeviceChoice, ...] | None:
            if number == len(self._requests):
                return chosen
            used = {*taken, *(each.device.name for each in chosen)}
            for more in self._options(number, devices, used):
                tried = (*chosen, *more)
                if self._meets_constraints(more[0].claim, tried) and (found := extend(number + 1, tried)):
                    return found
            return None

        return extend(0, ())

    def _options(
        self, number: int, devices: Sequence[resource_v1.Device], used: Collection[str]
    ) -> Iterator[list[DeviceChoice]]:
        claim, request = self._requests[number]
        for name, wanted in _alternatives(request):
            selectors = (*self._classes[wanted.device_class_name].spec.selectors, *wanted.selectors)
            selected = [
                each for each in devices if all(self._selects(selector, each) for selector in selectors)
            ]
            free = [each for each in selected if each.allow_multiple_allocations or each.name not in used]
            count = len(selected) if wanted.allocation_mode == "All" else wanted.count or 1
            # The boards' devices have no capacities.
            if 0 < count <= len(free) and not (wanted.capacity and wanted.capacity.requests):
                for group in combinations(free, count):
                    yield [DeviceChoice(claim, name, each) for each in group]

    def _selects(self, selector: resource_v1.DeviceSelector, device: resource_v1.Device) -> bool:
        self._spend(1)
        text = selector.cel.expression if selector.cel else ""
        if text in CLASS_SELECTORS:
            return _attribute(device, "kind") == CLASS_SELECTORS[text]
        key = (text, tuple((name, value.string) for name, value in device.attributes.items()))
        if key not in self._verdicts:
            shown = {
                "driver": DRIVER, "attributes": {DRIVER: dict(key[1])}, "capacity": {DRIVER: {}},
                "allowMultipleAllocations": bool(device.allow_multiple_allocations),
            }  # fmt: skip
            try:
                self._verdicts[key] = compile_expression(text).holds({"device": shown}, budget=self._budget)
            except CostExceeded as error:
                raise AllocationError("the claims' selectors cost too much") from error
            except CelError as error:
                # Not the end of all, as in Kubernetes: one odd device would keep the pod off every board.
                self._verdicts[key], self.selector_error = False, str(error)[:200]
        return self._verdicts[key]

    def _meets_constraints(self, claim: resource_v1.ResourceClaim, chosen: Sequence[DeviceChoice]) -> bool:
        constraints = claim.spec.devices.constraints if claim.spec.devices else ()
        self._spend(len(chosen) * (1 + len(constraints)))
        for constraint in constraints:
            name = (constraint.match_attribute or constraint.distinct_attribute).removeprefix(f"{DRIVER}/")
            values = [
                _attribute(each.device, name)
                for each in chosen
                if each.claim is claim
                and (
                    not constraint.requests
                    or {each.request, each.request.partition("/")[0]}.intersection(constraint.requests)
                )
            ]
            if values and (
                "" in values or len(set(values)) != (1 if constraint.match_attribute else len(values))
            ):
                return False
        return len(chosen) <= MAX_RESULTS

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > MAX_STEPS:
            raise AllocationError("the claims have too many combinations of devices to try")


def _alternatives(request: resource_v1.DeviceRequest) -> list[tuple[str, Alternative]]:
    if request.exactly is not None:
        return [(request.name, request.exactly)]
    return [(f"{request.name}/{each.name}", each) for each in request.first_available]


def _attribute(device: resource_v1.Device, name: str) -> str:
    return device.attributes[name].string if name in device.attributes else ""
