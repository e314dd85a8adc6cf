"""Short runs of the API request fuzzers. For longer runs, use the programs in tests/support/fuzz."""

import pytest
from hypothesis import settings

from tests.support.fuzz import malformed_requests
from tests.support.fuzz.server import served

pytestmark = pytest.mark.timeout(180)

SCALE = 1 if settings().derandomize else 3
"""The `fuzz` suite sends three times as many requests as `make test`."""


@pytest.fixture(scope="module")
def api():
    with served() as server:
        yield server


def test_fuzzing_with_malformed_objects_and_parameters_finds_no_failure(api):
    codes, failures = malformed_requests.fuzz(api, cases=500 * SCALE, seed=20)
    assert not failures, "\n".join(failures)
    # Enough requests must get past decoding to exercise validation and storage.
    assert codes[200] + codes[201] > 67 * SCALE
    assert codes[422] > 17 * SCALE


@pytest.mark.extended
def test_fuzzing_with_requests_generated_from_openapi_finds_no_failure(api):
    pytest.importorskip("schemathesis")
    from tests.support.fuzz import openapi  # noqa: PLC0415 - requires schemathesis

    codes, failures = openapi.fuzz(api, cases=100 * SCALE, seed=20, every=51 // SCALE, fields=4)
    assert not failures, "\n".join(failures)
    assert codes.total() >= 100 * SCALE


def test_api_request_fuzzer_detects_injected_http_500_responses(api):
    class Broken:
        def send(self, method, path, *rest, **more):
            response = api.send(method, path, *rest, **more)
            return type(response)(500, b"") if method == "PUT" else response

    _, failures = malformed_requests.fuzz(Broken(), cases=50, seed=20, minimal_bodies=False)
    assert failures
