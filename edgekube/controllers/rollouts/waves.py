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
        elif index == 0 and not any(_is_selected(wave, node) for node in nodes):
            # A mistyped selector must not release an untested revision to a large wave.
            members = _fill(Wave(name=wave.name), free, size=1)
        else:
            size = scaled(wave.nodes, sum(_is_selected(wave, node) for node in nodes), round_up=True)
            members = _fill(wave, free, size=size)
        assigned |= {node.name: wave.name for node in members}
    return assigned


def _fill(wave: Wave, free: Sequence[Candidate], *, size: int) -> list[Candidate]:
    started = [node for node in free if node.has_started]
    others = sorted(
        (node for node in free if not node.has_started and _is_selected(wave, node)),
        key=lambda node: (not node.is_usable, node.wave != wave.name, node.name),
    )
    return started + others[: max(0, size - len(started))]


def _is_selected(wave: Wave, node: Candidate) -> bool:
    return wave.node_selector is None or matches(wave.node_selector, node.labels)
