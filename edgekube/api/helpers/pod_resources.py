"""Computes the total resource requests and limits of a pod.

The total covers containers, init containers, sidecars and overhead. Pods are JSON trees, and amounts are
Decimals. The sources are k8s.io/component-helpers/resource, KEP-753 and KEP-2837.
"""

from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Literal

from edgekube.api import quantity
from edgekube.lib.json_types import JsonMapping

Amounts = dict[str, Decimal]
Side = Literal["requests", "limits"]


def amounts(texts: Mapping[str, str] | None) -> Amounts:
    """Parse the quantities of a ResourceList into Decimals."""
    return {name: quantity.parse(str(text)) for name, text in (texts or {}).items()}


def text(amount: Decimal, *like: str) -> str:
    """Format a resource amount as a Kubernetes quantity string.

    `like` holds example quantities. A whole amount uses the binary format, as in "3Mi", if any example has a
    binary suffix. All other amounts use the decimal format.
    """
    if amount == amount.to_integral_value() and any("i" in other for other in like):
        return quantity.format_binary(int(amount))
    return quantity.canonical(format(amount.normalize(), "f"))


def plus(left: Mapping[str, Decimal], right: Mapping[str, Decimal]) -> Amounts:
    """Add two maps of resource amounts, such as CPU and memory, for each resource name."""
    total = dict(left)
    for name, amount in right.items():
        total[name] = total.get(name, Decimal(0)) + amount
    return total


def largest(left: Mapping[str, Decimal], right: Mapping[str, Decimal]) -> Amounts:
    """Return the larger amount for each resource name, such as `cpu`, in two maps of amounts."""
    return {
        n: max(left.get(n, right.get(n, Decimal(0))), right.get(n, left.get(n, Decimal(0))))
        for n in {**left, **right}
    }


def of_container(container: JsonMapping, side: Side) -> Amounts:
    """Return the requests or the limits of one container, depending on `side`."""
    return amounts((container.get("resources") or {}).get(side))


def of_pod(spec: JsonMapping, side: Side) -> Amounts:
    """Return the total requests or limits of a pod, including its overhead."""
    total: Amounts = {}
    for container in spec.get("containers") or ():
        total = plus(total, of_container(container, side))
    total = _with_init(total, spec.get("initContainers") or (), side)
    total.update(amounts((spec.get("resources") or {}).get(side)))
    overhead = amounts(spec.get("overhead"))
    if side == "limits":
        # Overhead is not added to a resource that has no limit.
        overhead = {name: amount for name, amount in overhead.items() if total.get(name)}
    return plus(total, overhead)


def texts_of_pod(spec: JsonMapping, side: Side) -> dict[str, str]:
    """Return the total requests or limits of a pod as quantity strings.

    The quantities use the same kind of suffix, binary or decimal, as the pod's containers.
    """
    quantities: dict[str, list[str]] = {}
    for holder in (*(spec.get("containers") or ()), *(spec.get("initContainers") or ()), spec):
        for name, value in ((holder.get("resources") or {}).get(side) or {}).items():
            quantities.setdefault(name, []).append(str(value))
    return {name: text(amount, *quantities.get(name, ())) for name, amount in of_pod(spec, side).items()}


def _with_init(total: Amounts, containers: Iterable[JsonMapping], side: Side) -> Amounts:
    sidecars: Amounts = {}
    peak: Amounts = {}
    for container in containers:
        required = of_container(container, side)
        if container.get("restartPolicy") == "Always":
            sidecars = plus(sidecars, required)
            required = sidecars
        else:
            required = plus(sidecars, required)
        peak = largest(peak, required)
    return largest(plus(total, sidecars), peak)
