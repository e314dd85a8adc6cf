"""Tests the remedy for a lost key by running it in a shell."""

import shlex
import subprocess

from tests.support.store.recovery import (
    lose_both_copies,
    paths,
    problem_at_start,
    secret_after_start,
)

__all__ = ["paths"]


async def test_remedy_for_a_lost_key_enters_the_backup_key_if_that_is_lost_too(paths):
    saved_key = paths.backup_key.read_bytes()
    lose_both_copies(paths.api_authority, paths.backup_key)
    subprocess.run(shlex.split(problem_at_start(paths).command)[1:], input=saved_key, check=True)
    assert await secret_after_start(paths) == b"current"
