"""A short test in which 100 clients update the same object concurrently.

For a run of one minute, use tests/support/fuzz/writers.py.
"""

from tests.support.fuzz import writers
from tests.support.fuzz.server import served


async def test_100_concurrent_writers_of_one_object_lose_no_update():
    with served() as api:
        tally = await writers.count(api.port, writers=100, seconds=1, least=21)
    assert tally.wins > 20
    assert tally.losses > 20
