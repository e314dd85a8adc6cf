"""Runs the same generated sequences on edgekube and on a real kube-apiserver, and compares the results.

Set SEED to start at another sequence.
"""

import os
from functools import partial
from itertools import chain

import pytest

from edgekube.apiserver.store.memory import MemoryStore
from tests.support.apiserver.webhook_server import webhooks as webhooks  # noqa: PLC0414 - a fixture
from tests.support.fuzz.server import served
from tests.system.kubernetes.validation.kube_apiserver import kube_apiserver
from tests.system.kubernetes.validation.sequence_differences import compare
from tests.system.kubernetes.validation.sequence_runner import record

pytestmark = pytest.mark.timeout(1800)

SEQUENCES = 500
BATCH_SIZE = 100


@pytest.mark.parametrize("offset", range(0, SEQUENCES, BATCH_SIZE))
async def test_custom_resources_behave_as_on_kube_apiserver(offset, webhooks, tmp_path_factory):
    first = int(os.environ.get("SEED", "0")) + offset
    seeds = range(first, first + BATCH_SIZE)
    folder = tmp_path_factory.mktemp("kubernetes")
    expected = await record(partial(kube_apiserver, folder), seeds, scheme="https", webhooks=webhooks)
    found = await record(partial(served, MemoryStore()), seeds, scheme="http", webhooks=webhooks)

    writes = [each for seed in seeds for each in expected[seed] if each.step.method != "GET"]
    assert len(writes) / 3 < sum(each.code < 300 for each in writes) < len(writes)
    results = [list(compare(expected[seed], found[seed])) for seed in seeds]
    earliest = [next(chain.from_iterable(result), None) for result in results]
    assert [str(difference) for difference in earliest if difference] == []
    compared = sum(map(len, results)) / sum(map(len, expected.values()))
    print(f"\n{compared:.0%} of the observations were compared")
    assert compared > 0.7
