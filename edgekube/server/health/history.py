"""Keep one day of metrics for each node.

Each value takes 16 bits, which adds up to 4.6 kB per node. The samples of a node are packed into one byte
string, oldest first. `history_recorder` saves them to the disk.
"""

import asyncio
import math
import struct
import time
from collections.abc import Sequence

import msgspec

from edgekube.api.kinds.edgekube_v1 import BOARDS, Board, BoardUsage
from edgekube.api.resource import Key
from edgekube.client.control.object_cache import Lister
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.protocol.wire import PastUsage

STEP_SECONDS = 300
STEPS = 288
METRIC_FIELDS = tuple(
    field for field in msgspec.structs.fields(BoardUsage) if not field.name.endswith(("time", "bytes"))
)
ROW = struct.Struct(f"{len(METRIC_FIELDS)}e")
"""The layout of one sample as half-precision floats. NaN means that the value is unknown."""
UNKNOWN_ROW = ROW.pack(*[math.nan] * len(METRIC_FIELDS))
MAX_PAST_BYTES = 32 * STEPS
SCALE = 64
"""Values are divided by this factor, so that the kbit/s of a fast connection fit into a half-precision float.

Integers up to 2,048 stay exact.
"""
MAX_HALF = 65504
"""The largest half-precision float."""


class UsageSamples(msgspec.Struct, frozen=True, array_like=True):
    """Consecutive samples of several nodes, in the form in which they are saved.

    Attributes:
        time: The Unix time of the newest sample of each node.
        rows: The packed samples by Board UID, oldest first.
    """

    time: int = 0
    rows: dict[str, bytes] = {}


def merge_samples(batches: Sequence[UsageSamples]) -> UsageSamples:
    """Combine batches of samples, given in the order in which they were saved, and keep the newest day."""
    times = [each.time for each in batches if each.rows]
    # A time far after that of the last batch comes from a wrong clock, and must not displace all others.
    newest = max((each for each in times if each <= times[-1] + STEPS * STEP_SECONDS), default=0)
    merged: dict[str, bytearray] = {}
    for batch in batches:
        back = round((newest - batch.time) / STEP_SECONDS)
        for uid, rows in batch.rows.items():
            _fill_gaps(merged.setdefault(uid, bytearray()), rows, back=back)
    return UsageSamples(newest, {uid: bytes(rows) for uid, rows in merged.items() if rows})


class UsageHistory:
    """The metrics history of all nodes, sampled every `STEP_SECONDS` on the monotonic clock."""

    name = "board-history"

    def __init__(self, boards: Lister[Board], *, clock: Clock = time.time) -> None:
        self._boards = boards
        self._clock = clock
        self._rows: dict[str, bytes] = {}
        """The packed samples by Board UID, oldest first."""
        self._unsaved: dict[str, int] = {}
        """The number of samples of each Board that have not been saved yet."""
        self._restored = UsageSamples()
        self._sampled_at = 0.0

    def restore(self, saved: UsageSamples) -> None:
        """Add the samples from before the server started.

        They are kept apart and placed by their Unix time for each request. A board without a real-time clock
        starts with a wrong time, so the length of the outage is known only later.
        """
        self._restored = saved

    def take_unsaved(self) -> UsageSamples:
        """Return the samples that were added or filled in since the last call."""
        rows = {uid: self._rows[uid][-count * ROW.size :] for uid, count in self._unsaved.items()}
        self._unsaved = {}
        return UsageSamples(round(self._sample_time()), rows)

    async def run(self) -> None:
        """Sample the metrics of all nodes periodically until canceled."""
        self._sampled_at = asyncio.get_running_loop().time()
        while True:
            await asyncio.sleep(STEP_SECONDS)
            self.sample()

    def sample(self) -> None:
        """Add a metrics sample to each node's history.

        Expired samples and the histories of deleted nodes are dropped.
        """
        self._sampled_at = asyncio.get_running_loop().time()
        self._rows = {
            board.metadata.uid: self._with_newest(board)[-STEPS * ROW.size :] for board in self._boards
        }
        self._unsaved = {uid: min(self._unsaved.get(uid, 0) + 1, STEPS) for uid in self._rows}

    async def fill_in(self, name: str, body: bytes) -> bytes:
        """Fill gaps in a node's history with the measurements that it took while it was offline.

        Args:
            name: The name of the node.
            body: A list of `PastUsage`, encoded as msgpack.

        Returns:
            An empty response body.

        Raises:
            MalformedData: The body cannot be decoded.
        """
        board = self._boards.get(Key("", name))
        if board is None or len(body) > MAX_PAST_BYTES:
            return b""
        now = asyncio.get_running_loop().time()
        uid = board.metadata.uid
        rows = bytearray(self._rows.get(uid, b""))
        for past in decode_msgpack(body, tuple[PastUsage, ...])[-STEPS:]:
            back = round((past.age_seconds - (now - self._sampled_at)) / STEP_SECONDS)
            if _fill_gaps(rows, _row(past), back=back):
                self._unsaved[uid] = max(self._unsaved.get(uid, 0), back + 1)
        self._rows[uid] = bytes(rows)
        return b""

    def encode(self, name: str) -> bytes | None:
        """Return a node's metrics history as a JSON BoardHistory, or None if the node does not exist.

        In the JSON, `times` lists the sample times in Unix seconds and ends with the current time. `series`
        has one list of values for each metric.
        """
        board = self._boards.get(Key("", name))
        if board is None:
            return None
        now = self._clock()
        sampled = self._sample_time()
        packed = bytearray(self._rows.get(board.metadata.uid, b""))
        steps_since_restored = round((sampled - self._restored.time) / STEP_SECONDS)
        _fill_gaps(packed, self._restored.rows.get(board.metadata.uid, b""), back=steps_since_restored)
        rows = list(ROW.iter_unpack(packed + _current_row(board)))
        times = [*(int(sampled) - back * STEP_SECONDS for back in reversed(range(len(rows) - 1))), int(now)]
        series = {
            field.encode_name: [None if math.isnan(value) else round(value * SCALE) for value in values]
            for field, values in zip(METRIC_FIELDS, zip(*rows, strict=True), strict=True)
        }
        return msgspec.json.encode(
            {
                "kind": "BoardHistory",
                "apiVersion": BOARDS.api_version,
                "metadata": {"name": name},
                "since": format_time(times[0]),
                "times": times,
                "series": series,
            }
        )

    def _sample_time(self) -> float:
        """Return the Unix time of the newest sample, according to the clock as it is set now."""
        return self._clock() - (asyncio.get_running_loop().time() - self._sampled_at)

    def _with_newest(self, board: Board) -> bytes:
        return self._rows.get(board.metadata.uid, b"") + _current_row(board)


def _fill_gaps(history: bytearray, rows: bytes, *, back: int) -> bool:
    """Copy samples to the places in a history that have no value, and return whether there were any.

    The history grows at its old end as needed, up to one day.

    Args:
        back: The number of steps by which the last of `rows` is older than the last sample of `history`.
    """
    is_changed = False
    for end in range(len(rows), 0, -ROW.size):
        steps = back + (len(rows) - end) // ROW.size
        row = rows[end - ROW.size : end]
        if 0 <= steps < STEPS and row != UNKNOWN_ROW:
            history[:0] = UNKNOWN_ROW * (steps + 1 - len(history) // ROW.size)
            start = len(history) - (steps + 1) * ROW.size
            if history[start : start + ROW.size] == UNKNOWN_ROW:
                history[start : start + ROW.size] = row
                is_changed = True
    return is_changed


def _current_row(board: Board) -> bytes:
    return _row(board.usage if board.is_online else None)


def _row(usage: BoardUsage | PastUsage | None) -> bytes:
    values = (getattr(usage, field.name, None) for field in METRIC_FIELDS)
    return ROW.pack(
        *(math.nan if value is None else max(-MAX_HALF, min(value / SCALE, MAX_HALF)) for value in values)
    )
