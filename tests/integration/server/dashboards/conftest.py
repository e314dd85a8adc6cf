"""Fixtures that run the dashboards on an in-process API server with simulated Nodes."""

from tests.support.dashboards import api_config, background, fleet, isolated, options, served

__all__ = ["api_config", "background", "fleet", "isolated", "options", "served"]
