"""The Deployment controller, which rolls out pod templates by creating and scaling ReplicaSets.

`controller` reads the caches and applies the changes that `plan` decides on. `plan` gets the size of each
ReplicaSet from `rollout` and the conditions from `status`. Start with `rollout`, which has a worked example.
"""
