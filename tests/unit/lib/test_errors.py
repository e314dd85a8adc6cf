"""Tests of the functions that work on any exception."""

import asyncio

import pytest

from edgekube.lib.aio import SharedCall
from edgekube.lib.errors import MAX_LOGGED_CAUSES, EdgekubeError, LoggedCauses, release_frames


async def test_releasing_frames_keeps_the_cause_for_other_waiters_of_a_shared_call():
    async def fail():
        try:
            raise ConnectionResetError
        except OSError as error:
            raise EdgekubeError from error

    async def wait():
        with pytest.raises(EdgekubeError) as raised:
            await shared()
        cause = raised.value.__cause__
        release_frames(raised.value)
        assert raised.value.__traceback__ is cause.__traceback__ is None
        return type(cause)

    shared = SharedCall(fail)
    assert await asyncio.gather(wait(), wait()) == [ConnectionResetError] * 2


def test_releasing_frames_ends_for_exceptions_that_cause_each_other():
    first = OSError()
    first.__cause__ = ExceptionGroup("second", [first])
    release_frames(first)


def test_logged_causes_forget_the_oldest_one_beyond_their_limit():
    logged = LoggedCauses()
    assert all(logged.add(str(number)) for number in range(MAX_LOGGED_CAUSES + 1))
    assert not logged.add("1")
    assert logged.add("0")
