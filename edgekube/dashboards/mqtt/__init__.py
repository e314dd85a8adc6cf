"""Retained JSON, commands and Home Assistant discovery over MQTT (docs/dashboards.md)."""
