"""Dashboards on an API server in this process, and Nodes that say what a test wants."""

from tests.support.dashboards import api_config, background, fleet, isolated, options, served

__all__ = ["api_config", "background", "fleet", "isolated", "options", "served"]
