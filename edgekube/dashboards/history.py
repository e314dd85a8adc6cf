"""Keep one day of metrics for each node in memory.

Each value takes 16 bits, which adds up to 4.6 kB per node. Nothing is written to flash.
"""

import asyncio
import math
import struct
import time

import msgspec

from edgekube.api.kinds.edgekube_v1 import BOARDS, Board, BoardUsage
from edgekube.api.resource import Key
from edgekube.control.object_cache import Lister
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.formats.decoding import decode_msgpack
from edgekube.transport.wire import PastUsage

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


class UsageHistory:
    """The metrics history of all nodes, sampled every `STEP_SECONDS` on the monotonic clock."""

    name = "board-history"

    def __init__(self, boards: Lister[Board], *, clock: Clock = time.time) -> None:
        self._boards = boards
        self._clock = clock
        self._rows: dict[str, bytes] = {}
        """The packed samples by Board UID, oldest first."""
        self._sampled_at = 0.0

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
        rows = bytearray(self._rows.get(board.metadata.uid, b""))
        for past in decode_msgpack(body, tuple[PastUsage, ...])[-STEPS:]:
            back = round((past.age_seconds - (now - self._sampled_at)) / STEP_SECONDS)
            if 0 <= back < STEPS:
                rows[:0] = UNKNOWN_ROW * (back + 1 - len(rows) // ROW.size)
                start = len(rows) - (back + 1) * ROW.size
                if rows[start : start + ROW.size] == UNKNOWN_ROW:
                    rows[start : start + ROW.size] = _row(past)
        self._rows[board.metadata.uid] = bytes(rows)
        return b""

    def encode(self, name: str) -> bytes | None:
        """Return a node's metrics history as a JSON BoardHistory, or None if the node does not exist.

        In the JSON, `times` lists the sample times in Unix seconds and ends with the current time. `series`
        has one list of values for each metric.
        """
        board = self._boards.get(Key("", name))
        if board is None:
            return None
        rows = list(ROW.iter_unpack(self._with_newest(board)))
        now = self._clock()
        sampled = now - (asyncio.get_running_loop().time() - self._sampled_at)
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

    def _with_newest(self, board: Board) -> bytes:
        return self._rows.get(board.metadata.uid, b"") + _row(board.usage if board.is_online else None)


def _row(usage: BoardUsage | PastUsage | None) -> bytes:
    values = (getattr(usage, field.name, None) for field in METRIC_FIELDS)
    return ROW.pack(
        *(math.nan if value is None else max(-MAX_HALF, min(value / SCALE, MAX_HALF)) for value in values)
    )
