"""MQTT dashboards: retained JSON state, commands and Home Assistant discovery.

Start with `publisher`, which sends the messages that `plan` builds from Boards and workloads. `commands`
handles messages in the other direction. See docs/dashboards.md for the topics.
"""
