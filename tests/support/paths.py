"""Locations in the repository, so that tests do not depend on how deeply they are nested."""

from pathlib import Path

REPO_ROOT = Path(__file__).parents[2]
"""The directory that contains pyproject.toml."""
