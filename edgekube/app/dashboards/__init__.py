"""Composition of the dashboards: the web page, the MQTT publishers and their broker."""
