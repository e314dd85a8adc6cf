"""Tests the settings with which real xdelta3 creates a delta."""

import os
import random

import pytest

from edgekube.host.runtime.registry import deltas
from edgekube.host.runtime.registry.deltas import anonymous_file, create_delta

MI = 1 << 20


async def delta_bytes(folder, old, new):
    async with anonymous_file(folder) as base, anonymous_file(folder) as layer, anonymous_file(folder) as out:
        base.write(old)
        layer.write(new)
        await create_delta(base, layer, output=out, max_bytes=64 * MI)
        return os.fstat(out.fileno()).st_size


@pytest.mark.parametrize(
    ("memory", "available", "is_found"), [(900, 300, True), (420, 300, False), (900, 200, False)]
)
async def test_server_with_enough_memory_finds_data_that_has_moved_far(
    tmp_path, monkeypatch, memory, available, is_found
):
    monkeypatch.setattr(deltas, "machine_memory_bytes", lambda: memory * MI)
    monkeypatch.setattr(deltas, "available_bytes", lambda: available * MI)
    kept = random.Random(1).randbytes(MI)
    size = await delta_bytes(tmp_path, bytes(40 * MI) + kept, kept)
    assert (size < MI // 10) == is_found


async def test_killed_xdelta3_is_repeated_with_less_memory(tmp_path, monkeypatch):
    program = tmp_path / "xdelta3"
    program.write_text('#!/bin/sh\ncase "$*" in *-B*) printf small;; *) printf incomplete; kill -9 $$;; esac')
    program.chmod(0o755)
    monkeypatch.setattr(deltas, "require_program", lambda: str(program))
    monkeypatch.setattr(type(deltas.DELTA_USER), "is_available", False)
    monkeypatch.setattr(deltas, "machine_memory_bytes", lambda: 900 * MI)
    assert await delta_bytes(tmp_path, b"", b"") == len("small")
