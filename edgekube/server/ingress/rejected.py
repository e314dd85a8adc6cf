"""Finds the Ingresses that the proxy rejects, so that all other Ingresses can be served.

All Ingresses share one routing table, which the proxy accepts or rejects as a whole. Without this module, one
bad Ingress would block updates to all the others.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from edgekube.api.resource import Key, key_of
from edgekube.api.types import networking_v1
from edgekube.client.control.events import subject_of
from edgekube.lib.problems import Problem
from edgekube.server.ingress.plan import (
    IngressInputs,
    Planner,
    RoutingTable,
    ingresses_to_serve,
)

Check = Callable[[RoutingTable], Awaitable[str]]
"""A function that returns why the proxy rejects a table, or "" if the table is valid."""


class RefusedIngresses:
    """Finds the Ingresses that HAProxy rejects, by bisection.

    A rejected Ingress is left out of the routing table until that Ingress changes.
    """

    def __init__(self, check: Check) -> None:
        self._check = check
        self._accepted: RoutingTable | None = None
        """The last table that the proxy accepted, which does not need to be checked again."""
        self._refused: dict[Key, tuple[RoutingTable, Problem]] = {}
        """For each rejected Ingress, the table built from only that Ingress and the problem to report."""

    async def table(self, inputs: IngressInputs) -> RoutingTable:
        """Return the routing table of all Ingresses that the proxy accepts.

        If the proxy accepts each of two Ingresses alone but not both together, only the older Ingress is
        included.
        """
        before = self._refused
        items = {key_of(item): item for item in ingresses_to_serve(inputs)}
        planner = Planner(inputs)
        # Keep the new tables instead of the equal old ones, because they share endpoints and certificates.
        self._refused = {
            key: (alone, problem)
            for key, (known, problem) in before.items()
            if key in items and (alone := planner.plan([items[key]])) == known
        }
        # Check each previously rejected Ingress separately, because it may be edited many times.
        accepted = await self._add_accepted(
            planner, [], [item for key, item in items.items() if key not in before]
        )
        for key in before.keys() & items.keys() - self._refused.keys():
            accepted = await self._add_accepted(planner, accepted, [items[key]])
        table = planner.plan(accepted)
        problems = tuple(problem for _, problem in self._refused.values())
        return replace(table, problems=(*table.problems, *problems))

    async def _add_accepted(
        self,
        planner: Planner,
        before: list[networking_v1.Ingress],
        candidates: Sequence[networking_v1.Ingress],
    ) -> list[networking_v1.Ingress]:
        """Return the Ingresses in `before`, plus those `candidates` that HAProxy also accepts.

        `before` holds Ingresses that HAProxy has already accepted.
        """
        table = planner.plan([*before, *candidates])
        error = await self._check(table) if table != self._accepted else ""
        if not error:
            self._accepted = table
            return [*before, *candidates]
        if not candidates:
            # No Ingress is at fault. Serving the table will fail and report the reason.
            return before
        if len(candidates) == 1:
            message = f"the Ingress is not served because HAProxy rejects it: {error[-500:]}"
            self._refused[key_of(candidates[0])] = (
                planner.plan(candidates),
                Problem(subject=subject_of(candidates[0]), reason="NotServed", message=message),
            )
            return before
        half = len(candidates) // 2
        return await self._add_accepted(
            planner, await self._add_accepted(planner, before, candidates[:half]), candidates[half:]
        )
