"""
Serves all Ingresses but those that the proxy refuses.

One table is made of everybody's Ingresses, and the proxy takes it whole or not at all: without this, the one
that it cannot read would keep all others from following changes.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from edgekube.api.resource import Key, key_of
from edgekube.api.types import networking_v1
from edgekube.ingress.plan import IngressInputs, IngressProblem, RoutingTable, ingresses_to_serve, plan

Check = Callable[[RoutingTable], Awaitable[str]]
"""Returns why the proxy refuses a table, "" if it takes it."""


class RefusedIngresses:
    """Finds what the proxy refuses by halves, and remembers it until it changes."""

    def __init__(self, check: Check) -> None:
        self._check = check
        self._accepted: RoutingTable | None = None
        """The last table that the proxy took: it need not be asked again."""
        self._refused: dict[Key, tuple[RoutingTable, IngressProblem]] = {}
        """By Ingress: the table of it alone, and what is said of it."""

    async def table(self, world: IngressInputs) -> RoutingTable:
        """Return the table of all that the proxy takes; of two that it takes only apart, the older one's."""
        before = self._refused
        items = {key_of(item): item for item in ingresses_to_serve(world)}
        self._refused = {
            key: known
            for key, known in before.items()
            if key in items and known[0] == _alone(world, items[key])
        }
        # What was refused before its last change is tried alone: it may be changed again and again.
        taken = await self._taken(world, [], [item for key, item in items.items() if key not in before])
        for key in before.keys() & items.keys() - self._refused.keys():
            taken = await self._taken(world, taken, [items[key]])
        table = plan(replace(world, ingresses=taken))
        complaints = tuple(complaint for _, complaint in self._refused.values())
        return replace(table, problems=(*table.problems, *complaints))

    async def _taken(
        self, world: IngressInputs, before: list[networking_v1.Ingress], more: Sequence[networking_v1.Ingress]
    ) -> list[networking_v1.Ingress]:
        """Return `before`, which the proxy takes, and what of `more` it takes besides."""
        table = plan(replace(world, ingresses=[*before, *more]))
        error = await self._check(table) if table != self._accepted else ""
        if not error:
            self._accepted = table
            return [*before, *more]
        if not more:
            # Not an Ingress' fault: serving it will fail, and tell why.
            return before
        if len(more) == 1:
            message = f"not served, since HAProxy refuses it: {error[-500:]}"
            self._refused[key_of(more[0])] = (
                _alone(world, more[0]),
                IngressProblem(key_of(more[0]), "Refused", message),
            )
            return before
        half = len(more) // 2
        return await self._taken(world, await self._taken(world, before, more[:half]), more[half:])


def _alone(world: IngressInputs, ingress: networking_v1.Ingress) -> RoutingTable:
    return plan(replace(world, ingresses=(ingress,)))
