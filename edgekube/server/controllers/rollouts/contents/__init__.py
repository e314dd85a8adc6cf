"""Makes the ConfigMaps and Secrets of a workload with a RolloutPolicy a part of its revisions.

`originals` finds the objects that a pod template uses, with their overrides for sites and nodes. `copies`
stores a copy of each. `api.edge.stamp` lists the copies in an annotation of the pod template, so that a
change becomes an ordinary revision, and `plan` decides when that happens. `revisions` derives the
configuration of each pod.

Read `edgekube.api.edge.pod_config` first for the contract with the nodes, and then `keeper`.
"""
