"""Device selectors in CEL (k8s.io/dynamic-resource-allocation/cel)."""

import re
from typing import Any

import msgspec

from edgekube.api.cel import Budget, CelError, CostExceeded, compile_expression
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.devices import CLASS_SELECTORS, DRIVER
from edgekube.api.types import resource_v1
from edgekube.scheduler.devices.pools import PoolDevice

CEL_TURNS, CEL_SECONDS = 5_000, 0.05
"""What one pod's selectors may cost on all nodes together: the scheduler shares its thread with the API."""
COMPILED_PER_TURN, EVALUATED_PER_TURN = 4, 256
"""Characters of an expression that count as a turn."""
MAX_DOMAINS = 16
_DOMAIN = re.compile(r"""(?:attributes|capacity)\s*\[\s*["']([-\w.]{1,63})["']""")


class DeviceSelectors:
    """Evaluates the selectors of one pod, once for all devices that look alike."""

    def __init__(self) -> None:
        self._budget = Budget(CEL_TURNS, seconds=CEL_SECONDS)
        self._verdicts: dict[tuple[str, bytes], bool] = {}
        self._compiled: set[str] = set()
        self.error = ""
        """Why a selector could not be evaluated for some device, which then is not selected."""

    def selects(self, selector: resource_v1.DeviceSelector, device: PoolDevice) -> bool:
        """Tell whether a selector holds for a device; raises CostExceeded."""
        text, spec = selector.cel.expression if selector.cel else "", device.spec
        if text in CLASS_SELECTORS:
            kind = spec.attributes.get("kind")
            return device.id.driver == DRIVER and kind is not None and kind.string == CLASS_SELECTORS[text]
        looks = (device.id.driver, spec.attributes, spec.capacity, spec.allow_multiple_allocations)
        key = (text, msgspec.msgpack.encode(looks))
        if key not in self._verdicts:
            self._budget.turns -= len(text) // (
                EVALUATED_PER_TURN if text in self._compiled else COMPILED_PER_TURN
            )
            if self._budget.turns <= 0:
                raise CostExceeded("the selectors are too long")
            self._compiled.add(text)
            try:
                variables = {"device": _variable(device, text)}
                self._verdicts[key] = compile_expression(text).holds(variables, budget=self._budget)
            except CostExceeded:
                raise
            except (CelError, ValueError) as error:
                # Not the end of all, as in Kubernetes: one odd device would keep the pod off every board.
                self._verdicts[key], self.error = False, str(error)[:200]
        return self._verdicts[key]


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
