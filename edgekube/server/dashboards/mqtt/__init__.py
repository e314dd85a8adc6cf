"""Publishes cluster state to MQTT dashboards such as Home Assistant, and runs their commands.

Start with the `publisher` module. It sends the retained JSON messages that the `plan` module builds from
workloads and Boards (node health summaries). The `commands` module handles messages from dashboards, and
`messages` defines all payloads. See docs/reference/mqtt-topics.md for the topics.
"""
