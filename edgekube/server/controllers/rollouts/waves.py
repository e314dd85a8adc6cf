"""Assigns the nodes of a workload to the waves of a rollout.

The functions in this module do no I/O.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from edgekube.api.helpers.selectors import matches
from edgekube.api.intstr import scaled
from edgekube.api.kinds.edgekube_rollouts_v1 import Wave


class Candidate(NamedTuple):
    """A node that is not pinned, and therefore belongs to a wave."""

    name: str
    labels: Mapping[str, str]
    is_usable: bool
    """Whether the node can be updated now."""
    has_started: bool
    """Whether the node runs the new revision, is switching to it, or has failed to."""
    wave: str
    """The wave that the node was assigned to before, or ""."""
    has_begun: bool = False
    """Whether its machine may have a part of the change. It then comes first, even if it is not usable."""
    is_preferred: bool = False
    """Whether the node gets a free place before other nodes do."""
    blocks_others: bool = False
    """Whether no working node can be updated before this one. It may then join a wave of any selector."""
    needs_repair: bool = False
    awaits_repair: bool = False
    """Whether the node waits for those that need a repair. They may therefore join its wave."""


def assign_waves(waves: Sequence[Wave], nodes: Sequence[Candidate], *, current: int) -> dict[str, str]:
    """Return the name of each node's wave.

    A finished wave keeps its members. The current wave keeps the nodes that have started their update, even
    if they are offline. Otherwise, a version that disconnects its node would be tried on one node after
    another. The other places go to usable nodes first, so a member that goes offline earlier is replaced.

    Args:
        waves: The waves, in order. The last one takes all remaining nodes.
        nodes: The nodes to assign.
        current: The index of the first wave that has not finished.
    """
    assigned: dict[str, str] = {}
    for index, wave in enumerate(waves):
        free = [node for node in nodes if node.name not in assigned]
        if index == len(waves) - 1:
            members = free
        elif index < current:
            members = [node for node in free if node.wave == wave.name]
        else:
            size = scaled(wave.nodes, sum(_is_selected(wave, node) for node in nodes), round_up=True)
            members = _fill(wave, free, size=size)
            if index == 0 or (index == current and not assigned):
                members = _with_stand_in(members, free, waves=waves)
        assigned |= {node.name: wave.name for node in members}
    return assigned


def _fill(wave: Wave, free: Sequence[Candidate], *, size: int) -> list[Candidate]:
    """Return the members of an unfinished wave, beginning with those that have started."""
    started = [node for node in free if node.has_started]
    begun = [node for node in free if node.has_begun and not node.has_started]
    awaits_repair = any(node.awaits_repair and _is_selected(wave, node) for node in free)

    def may_join(node: Candidate) -> bool:
        return node.blocks_others or (awaits_repair and node.needs_repair) or _is_selected(wave, node)

    def preference(node: Candidate) -> tuple[bool, bool, bool, str]:
        return not node.is_usable, not node.is_preferred, node.wave != wave.name, node.name

    others = [node for node in free if not (node.has_started or node.has_begun) and may_join(node)]
    waiting = sorted(begun, key=preference) + sorted(others, key=preference)
    # A wave whose selector no longer matches any node must not get a stand-in beside a node that has begun.
    places = max(size, 1) if begun else size
    return started + waiting[: max(0, places - len(started))]


def _with_stand_in(
    members: list[Candidate], nodes: Sequence[Candidate], *, waves: Sequence[Wave]
) -> list[Candidate]:
    """Give one place in the first wave to an unselected node, if no member can test the new revision.

    The stand-in replaces a member that has not started, so the wave grows only if it is empty. It comes from
    the earliest possible wave, because owners put their most important nodes last.
    """
    if any(node.is_usable for node in members) or any(
        node.has_started or node.has_begun for node in members[-1:]
    ):
        return members

    def preference(node: Candidate) -> tuple[list[bool], bool, str]:
        return [not _is_selected(wave, node) for wave in waves], node.wave != waves[0].name, node.name

    stand_in = min((node for node in nodes if node.is_usable), key=preference, default=None)
    return members if stand_in is None else [*members[:-1], stand_in]


def _is_selected(wave: Wave, node: Candidate) -> bool:
    return wave.node_selector is None or matches(wave.node_selector, node.labels)
