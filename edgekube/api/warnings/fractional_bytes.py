"""Warnings of fractional byte values (`100m` where `100M` was meant)."""

from collections.abc import Iterator, Sequence
from typing import Any

from edgekube.api import quantity

BYTES = ("memory", "ephemeral-storage")


def fractions(resources: dict[str, Any] | None, path: str, names: Sequence[str] = BYTES) -> Iterator[str]:
    """Yield requests and limits with fractional bytes."""
    for part in ("limits", "requests"):
        if resources and part in resources:
            yield from fraction(resources[part], f"{path}.{part}", names)


def fraction(amounts: dict[str, Any] | None, path: str, names: Sequence[str] = BYTES) -> Iterator[str]:
    """Yield the resources whose amount is fractional."""
    for name in names:
        amount = (amounts or {}).get(name)
        # Only a milli, micro or nano suffix, or a decimal point, makes a fraction.
        if (
            amount is not None
            and not str(amount).rstrip("kKMGTi").isdecimal()
            and quantity.parse(str(amount)) % 1
        ):
            yield f'{path}[{name}]: fractional byte value "{amount}" is invalid, must be an integer'
