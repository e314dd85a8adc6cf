"""Snapshots of a cluster: taken on request or by schedule, and restored."""
