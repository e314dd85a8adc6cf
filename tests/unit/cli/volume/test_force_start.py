"""Tests which waiting volumes `edgekube volume force-start` selects."""

from unittest.mock import Mock

import pytest

from edgekube.cli.main import run
from edgekube.cli.volume import force_start


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["db"], ["shop", "lab"]),
        (["db", "-n", "shop"], ["shop"]),
        (["shop/db"], ["shop"]),
        (["Volume shop/db"], ["shop"]),
        (["volume/db"], ["shop", "lab"]),
        (["pvc-lab"], ["lab"]),
        (["pv/pvc-lab"], ["lab"]),
    ],
)
def test_every_printed_form_of_a_claim_selects_its_volume(monkeypatch, words, expected):
    volumes = [Mock(namespace=each, claim="db", volume=f"pvc-{each}") for each in ("shop", "lab")]
    monkeypatch.setattr(force_start, "need_root", Mock())
    monkeypatch.setattr(force_start.settings, "in_effect", lambda: Mock(values={}))
    monkeypatch.setattr(force_start, "waiting_volumes", lambda _run_dir: volumes)
    run(["volume", "force-start", *words, "--yes"])
    assert [each.namespace for each in volumes if each.allow.called] == expected
