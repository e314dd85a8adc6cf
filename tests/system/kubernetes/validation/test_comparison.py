"""Sends the same mutated requests to edgekube and to a real kube-apiserver, and compares their verdicts.

All differences are written to build/validation/differences.jsonl. After you fix one, copy its line to
tests/support/data/recorded_verdicts.jsonl, which `make test` replays.
"""

import json
import os
import random
from typing import NamedTuple

import pytest

from tests.support.mutated_requests import Request, Verdict, edgekube_verdicts, verdicts
from tests.support.paths import REPO_ROOT
from tests.system.kubernetes.validation.known_differences import is_known_refusal
from tests.system.kubernetes.validation.kube_apiserver import kube_apiserver
from tests.system.kubernetes.validation.mutations import combinations, single_mutations

pytestmark = pytest.mark.timeout(3600)

SINGLE_MUTATIONS = 17_000
"""The size of the random sample. There are about 50,000 single mutations."""
COMBINATIONS = 3_000
WRONGLY_ACCEPTED_LIMIT = 50
REPORT = REPO_ROOT / "build/validation/differences.jsonl"


class Outcome(NamedTuple):
    request: Request
    kubernetes: Verdict
    edgekube: Verdict


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    rng = random.Random(int(os.environ.get("SEED", "2")))
    with kube_apiserver(tmp_path_factory.mktemp("single")) as client:
        requests = rng.sample(single_mutations(client, rng), SINGLE_MUTATIONS)
        expected = verdicts(client, requests)
    accepted = [request for request, verdict in zip(requests, expected, strict=True) if verdict.accepted]
    combined = combinations(accepted, rng, COMBINATIONS)
    with kube_apiserver(tmp_path_factory.mktemp("combined")) as client:
        expected += verdicts(client, combined)
    requests += combined
    found = list(map(Outcome, requests, expected, edgekube_verdicts(requests)))
    _report([each for each in found if each.kubernetes.accepted != each.edgekube.accepted])
    return found


def test_kube_apiserver_accepts_many_requests_and_refuses_many(outcomes):
    accepted = sum(each.kubernetes.accepted for each in outcomes)
    assert len(outcomes) / 4 < accepted < len(outcomes) * 3 / 4


def test_few_requests_that_kube_apiserver_refuses_are_accepted(outcomes):
    wrong = [each for each in outcomes if each.edgekube.accepted and not each.kubernetes.accepted]
    print(f"\n{len(wrong)} of {len(outcomes)} requests are accepted only by edgekube")
    assert len(wrong) < WRONGLY_ACCEPTED_LIMIT, f"see {REPORT}"


def test_requests_that_kube_apiserver_accepts_are_refused_only_for_known_reasons(outcomes):
    wrong = [each for each in outcomes if each.kubernetes.accepted and not each.edgekube.accepted]
    print(f"\n{len(wrong)} of {len(outcomes)} requests are refused only by edgekube")
    assert [each for each in wrong if not is_known_refusal(each.request, each.edgekube.message)] == []


def test_no_request_causes_a_server_error(outcomes):
    assert [each for each in outcomes if each.edgekube.code >= 500] == []


def _report(differences):
    REPORT.parent.mkdir(parents=True, exist_ok=True)
    with REPORT.open("w") as file:
        for request, kubernetes, edgekube in differences:
            row = [kubernetes.accepted, *request, kubernetes.message or edgekube.message]
            print(json.dumps(row), file=file)
