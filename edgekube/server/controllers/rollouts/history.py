"""Derives a rollout's decisions from the changes of its status, for the log and for `status.history`.

The functions in this module do no I/O.
"""

from collections.abc import Iterator
from functools import partial

from msgspec.structs import replace

from edgekube.api.kinds.edgekube_rollouts_v1 import HistoryEntry, StagedRolloutStatus

MAX_ENTRIES = 40
MAX_NODE_ENTRIES = 3
"""The number of failed nodes in a row that the history keeps, so that they do not fill it."""
MAX_MESSAGE_CHARACTERS = 300
ROLLOUT = "rollout"


def changes(old: StagedRolloutStatus, new: StagedRolloutStatus, *, time: str) -> Iterator[HistoryEntry]:
    """Yield an entry for each node, each wave and the rollout itself, if its state or reason has changed."""
    entry = partial(HistoryEntry, time=time, revision=new.revision)
    is_same = (old.revision, old.attempt) == (new.revision, new.attempt)
    nodes = {node.name: (node.state, node.reason) for node in old.nodes if is_same}
    for node in new.nodes:
        if nodes.get(node.name, ("Pending", "")) != (node.state, node.reason):
            yield entry(
                subject=f"node/{node.name}", state=node.state, reason=node.reason, message=node.message
            )
    waves = {wave.name: wave.phase for wave in old.waves if is_same}
    for wave in new.waves:
        if waves.get(wave.name, "Pending") != wave.phase and (is_same or wave.phase != "Complete"):
            message = f"{wave.updated} of {wave.total} nodes are updated, and {wave.offline} are offline."
            yield entry(subject=f"wave/{wave.name}", state=wave.phase, message=message)
    if not is_same or (old.phase, old.reason) != (new.phase, new.reason):
        message = new.message if is_same else f"Images: {', '.join(new.images)}. {new.message}"
        yield entry(subject=ROLLOUT, state=new.phase, reason=new.reason, message=message)


def with_history(old: StagedRolloutStatus, new: StagedRolloutStatus, *, time: str) -> StagedRolloutStatus:
    """Add the changes of the rollout, the finished waves and the failed nodes to a new status's history."""
    history = list(old.history)
    for entry in changes(old, new, time=time):
        failures = sum(each.state == "Failed" for each in history[-MAX_NODE_ENTRIES:])
        is_new_failure = entry.state == "Failed" and failures < MAX_NODE_ENTRIES
        if entry.subject == ROLLOUT or entry.state == "Complete" or is_new_failure:
            history.append(replace(entry, message=entry.message[:MAX_MESSAGE_CHARACTERS]))
    return replace(new, history=tuple(history[-MAX_ENTRIES:]))


def describe(entry: HistoryEntry) -> str:
    """Return an entry as one line for the log. A message from a node may contain line breaks."""
    reason = f" ({entry.reason})" if entry.reason else ""
    return " ".join(
        f"revision {entry.revision}: {entry.subject} is {entry.state}{reason}. {entry.message}".split()
    )
