"""Tracks the node's containers and cleans up after them.

Start with `cache`, which follows the runtime's events and wakes the affected pod workers.
`garbage_collection` removes dead containers, and `cgroup_cleanup` removes the cgroups that they leave behind.
"""
