"""Estimates whether two layers have enough in common for a delta.

xdelta3 is slowest for unrelated layers, and needs both as temporary files. This estimate only reads them. It
takes short samples from all parts of the new layer, and searches the base for them.
"""

import gzip
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import IO

SAMPLES = 64
SAMPLE_BYTES = 32
MIN_DISTINCT_BYTES = 12
"""A sample with fewer different bytes is ignored, because padding and tar headers occur in every layer."""
MIN_SHARE = 1 / 16
"""The fraction of the samples that the base must contain. A useful delta needs far more."""
CHUNK_BYTES = 1 << 20


def are_related(layer: IO[bytes], base: IO[bytes], *, layer_bytes: int, max_bytes: int) -> bool:
    """Return False if two gzip files have almost no content in common. This call blocks.

    Args:
        layer_bytes: The compressed size of `layer`.
        max_bytes: The uncompressed size after which the rest of a file is ignored.
    """
    missing = _samples(
        layer, step_bytes=min(layer_bytes // SAMPLES + SAMPLE_BYTES, CHUNK_BYTES), max_bytes=max_bytes
    )
    max_missing = len(missing) - int(len(missing) * MIN_SHARE)
    for chunk in _chunks(base, CHUNK_BYTES, max_bytes=max_bytes):
        missing = [sample for sample in missing if sample not in chunk]
        if len(missing) <= max_missing:
            return True
    return False


def _samples(file: IO[bytes], *, step_bytes: int, max_bytes: int) -> list[bytes]:
    starts = (chunk[:SAMPLE_BYTES] for chunk in _chunks(file, step_bytes, max_bytes=max_bytes))
    # The limit holds even if a manifest understates the size. gzip expands data about 1000 times at most.
    usable = [each for each in islice(starts, SAMPLES * 1000) if len(set(each)) >= MIN_DISTINCT_BYTES]
    count = min(len(usable), SAMPLES)
    return [usable[number * len(usable) // count] for number in range(count)]


def _chunks(file: IO[bytes], size_bytes: int, *, max_bytes: int) -> Iterator[bytes]:
    return islice(
        iter(partial(gzip.GzipFile(fileobj=file).read, size_bytes), b""), max_bytes // size_bytes + 1
    )
