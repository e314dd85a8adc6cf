"""Evaluate CEL device selectors, as k8s.io/dynamic-resource-allocation/cel does."""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.cel import CelError, CostExceeded, compile_expression
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.edge.devices import CLASS_SELECTORS, DRIVER
from edgekube.api.types import resource_v1
from edgekube.lib.time_budget import TimeBudget
from edgekube.lib.work_budget import WorkBudget
from edgekube.server.scheduler.devices.pools import PoolDevice

MAX_CEL_STEPS = 100_000
"""The number of CEL steps that one pod's selectors may use across all nodes."""
MAX_CEL_SECONDS = 0.1
"""The CPU time that one pod's selectors may use across all nodes.

It is limited because the scheduler shares its thread with the API server.
"""
MAX_CEL_BYTES = 2 << 20
"""The memory that one selector may use."""
MAX_CEL_CHARACTERS = 20_000
"""The total length of one pod's selectors, which limits the time to compile them."""
MAX_DOMAINS = 16
_DOMAIN = re.compile(r"""(?:attributes|capacity)\s*\[\s*["']([-\w.]{1,63})["']""")


class DeviceSelectors:
    """Evaluates one pod's CEL device selectors, and caches the results for identical devices."""

    def __init__(self) -> None:
        self._budget = WorkBudget(MAX_CEL_STEPS, seconds=MAX_CEL_SECONDS, memory_bytes=MAX_CEL_BYTES)
        self._verdicts: dict[tuple[str, bytes], bool] = {}
        self._compiled: set[str] = set()
        self.error = ""
        """The latest error from evaluating a selector. The affected device is not selected."""

    def selects(self, selector: resource_v1.DeviceSelector, device: PoolDevice) -> bool:
        """Return True if a CEL selector matches a device.

        Raises:
            CostExceeded: Evaluating the pod's selectors has exceeded the CEL cost limit.
        """
        text = selector.cel.expression if selector.cel else ""
        spec = device.spec
        if text in CLASS_SELECTORS:
            kind = spec.attributes.get("kind")
            return device.id.driver == DRIVER and kind is not None and kind.string == CLASS_SELECTORS[text]
        properties = (device.id.driver, spec.attributes, spec.capacity, spec.allow_multiple_allocations)
        key = (text, msgspec.msgpack.encode(properties))
        if key not in self._verdicts:
            self._compiled.add(text)
            if sum(map(len, self._compiled)) > MAX_CEL_CHARACTERS:
                raise CostExceeded("the CEL device selectors are too long to evaluate within the cost limit")
            try:
                program = compile_expression(text)
                with self._budget:
                    variables = {"device": _variable(device, text)}
                self._verdicts[key] = program.holds(variables, budget=self._budget)
            except CostExceeded:
                raise
            except (CelError, ValueError) as error:
                # Kubernetes aborts the allocation here. edgekube only skips the device, because one unusual
                # device would otherwise keep the pod off every node.
                self._verdicts[key] = False
                self.error = str(error)[:200]
        return self._verdicts[key]


async def precompile_selectors(claims: Iterable[resource_v1.ResourceClaim]) -> None:
    """Compile the CEL device selectors of ResourceClaims before they are needed.

    This function yields to the event loop between selectors. The later scheduling decision cannot yield,
    because it runs in a single event loop iteration.
    """
    requests = (each for claim in claims if claim.spec.devices for each in claim.spec.devices.requests)
    alternatives = (
        alternative
        for each in requests
        for alternative in (each.exactly, *each.first_available)
        if alternative
    )
    texts = dict.fromkeys(
        one.cel.expression for alternative in alternatives for one in alternative.selectors if one.cel
    )
    remaining = MAX_CEL_CHARACTERS
    budget = TimeBudget()
    for text in texts:
        if (remaining := remaining - len(text)) <= 0:
            return
        await budget.checkpoint()
        with suppress(CelError):
            if text not in CLASS_SELECTORS:
                compile_expression(text)


def _variable(device: PoolDevice, expression: str) -> dict[str, Any]:
    spec = device.spec
    values = {
        "attributes": {name: _value(one) for name, one in spec.attributes.items()},
        "capacity": {name: FUNCTIONS["quantity"](one.value) for name, one in spec.capacity.items()},
    }
    found: dict[str, Any] = {
        "driver": device.id.driver,
        "allowMultipleAllocations": bool(spec.allow_multiple_allocations),
    }
    # A domain that the device does not have evaluates to an empty map.
    domains = (device.id.driver, *_DOMAIN.findall(expression)[:MAX_DOMAINS])
    for field, named in values.items():
        found[field] = {domain: {} for domain in domains}
        for name, value in named.items():
            domain, _, short = device.qualified(name).partition("/")
            found[field].setdefault(domain, {})[short] = value
    return found


def _value(attribute: resource_v1.DeviceAttribute) -> Any:
    if attribute.version:
        return FUNCTIONS["semver"](attribute.version)
    return next(one for one in (attribute.bool_, attribute.int_, attribute.string) if one is not None)
