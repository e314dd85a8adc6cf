"""Device selectors in CEL (k8s.io/dynamic-resource-allocation/cel)."""

import re
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import msgspec

from edgekube.api.cel import Budget, CelError, CostExceeded, Program, compile_expression
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.edge.devices import CLASS_SELECTORS, DRIVER
from edgekube.api.types import resource_v1
from edgekube.lib.time_budget import TimeBudget
from edgekube.scheduler.devices.pools import PoolDevice

CEL_TURNS = 5_000
CEL_SECONDS = 0.1
"""What one pod's selectors may cost on all nodes together: the scheduler shares its thread with the API."""
COMPILED_CHARACTERS_PER_STEP = 4
EVALUATED_CHARACTERS_PER_STEP = 256
"""The number of characters of an expression that cost as much of the CEL budget as one loop step."""
MAX_DOMAINS = 16
_DOMAIN = re.compile(r"""(?:attributes|capacity)\s*\[\s*["']([-\w.]{1,63})["']""")


class DeviceSelectors:
    """Evaluates the selectors of one pod, once for all devices that look alike."""

    def __init__(self) -> None:
        self._budget = Budget(CEL_TURNS, seconds=CEL_SECONDS, clock_steps=1)
        self._verdicts: dict[tuple[str, bytes], bool] = {}
        self._compiled: set[str] = set()
        self.error = ""
        """Why a selector could not be evaluated for some device, which then is not selected."""

    def selects(self, selector: resource_v1.DeviceSelector, device: PoolDevice) -> bool:
        """Tell whether a selector holds for a device; raises CostExceeded."""
        text = selector.cel.expression if selector.cel else ""
        spec = device.spec
        if text in CLASS_SELECTORS:
            kind = spec.attributes.get("kind")
            return device.id.driver == DRIVER and kind is not None and kind.string == CLASS_SELECTORS[text]
        looks = (device.id.driver, spec.attributes, spec.capacity, spec.allow_multiple_allocations)
        key = (text, msgspec.msgpack.encode(looks))
        if key not in self._verdicts:
            self._budget.turns -= len(text) // (
                EVALUATED_CHARACTERS_PER_STEP if text in self._compiled else COMPILED_CHARACTERS_PER_STEP
            )
            if self._budget.turns <= 0 or self._budget.seconds <= 0:
                raise CostExceeded("the selectors are too long")
            self._compiled.add(text)
            try:
                self._verdicts[key] = self._holds(compile_expression(text), _variable(device, text))
            except CostExceeded:
                raise
            except (CelError, ValueError) as error:
                # Not the end of all, as in Kubernetes: one odd device would keep the pod off every board.
                self._verdicts[key] = False
                self.error = str(error)[:200]
        return self._verdicts[key]

    def _holds(self, program: Program, device: dict[str, Any]) -> bool:
        began = time.thread_time()
        try:
            return program.holds({"device": device}, budget=self._budget)
        finally:
            self._budget.seconds -= time.thread_time() - began


async def precompile_selectors(claims: Iterable[resource_v1.ResourceClaim]) -> None:
    """Compile the claims' selectors before a decision, which is made in one turn of the event loop, needs them."""
    requests = (each for claim in claims if claim.spec.devices for each in claim.spec.devices.requests)
    wishes = (wish for each in requests for wish in (each.exactly, *each.first_available) if wish)
    texts = dict.fromkeys(one.cel.expression for wish in wishes for one in wish.selectors if one.cel)
    left = CEL_TURNS * COMPILED_CHARACTERS_PER_STEP
    budget = TimeBudget()
    for text in texts:
        if (left := left - len(text)) <= 0:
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
    # A domain that the device does not have is an empty map.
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
