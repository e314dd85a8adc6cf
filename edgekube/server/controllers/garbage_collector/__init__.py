"""The garbage collector, which deletes objects whose owners no longer exist.

`controller` watches every resource and records owner references in the graph that `graph` defines. When an
owner is deleted, its dependents are queued and then deleted or orphaned. Start with `graph`.
"""
