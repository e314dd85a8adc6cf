"""Helpers for tests that connect a hub and nodes through an in-memory broker."""

from edgekube.protocol.topics import Topics

TOPICS = Topics("c")
