"""Fixtures for the tests of snapshots."""

import os

import pytest


@pytest.fixture(autouse=True)
def _without_fsync(monkeypatch):
    """Skip the syncs of the many key files. These tests interrupt processes, and do not lose cached data."""
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)
