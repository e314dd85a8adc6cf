"""Type aliases for decoded JSON."""

from collections.abc import Mapping
from typing import Any

JsonObject = dict[str, Any]
"""A decoded JSON object, such as a Kubernetes object that has not been converted to a typed struct."""

JsonMapping = Mapping[str, Any]
"""A decoded JSON object that the receiving code must not modify."""
