"""Defines the user-facing RBAC roles `view`, `edit` and `admin`, and edgekube's own roles for users.

The rules use the short notation that `bootstrap_policy` describes. They follow bootstrappolicy/policy.go
in Kubernetes.
"""

VIEW = """
READ core configmaps,endpoints,persistentvolumeclaims,persistentvolumeclaims/status,pods,\
replicationcontrollers,replicationcontrollers/scale,serviceaccounts,services,services/status
READ core bindings,events,limitranges,namespaces/status,pods/log,pods/status,replicationcontrollers/status,\
resourcequotas,resourcequotas/status
READ core namespaces
READ discovery.k8s.io endpointslices
READ apps controllerrevisions,daemonsets,daemonsets/status,deployments,deployments/scale,deployments/status,\
replicasets,replicasets/scale,replicasets/status,statefulsets,statefulsets/scale,statefulsets/status
READ autoscaling horizontalpodautoscalers,horizontalpodautoscalers/status
READ batch cronjobs,cronjobs/status,jobs,jobs/status
READ policy poddisruptionbudgets,poddisruptionbudgets/status
READ networking.k8s.io ingresses,ingresses/status,networkpolicies
READ resource.k8s.io resourceclaims,resourceclaims/status,resourceclaimtemplates
READ edgekube.io pushedimages,pushedimages/status
READ edgekube.io rolloutpolicies,stagedrollouts,stagedrollouts/status
READ metrics.k8s.io pods,nodes
READ edgekube.io boards,boards/history,interruptions,problems,volumesummaries
"""
EDIT = """
READ core pods/attach,pods/exec,pods/portforward,pods/proxy,secrets,services/proxy
impersonate core serviceaccounts
WRITE core pods,pods/attach,pods/exec,pods/portforward,pods/proxy
WRITE core pods/ephemeralcontainers,pods/resize
get core pods/ephemeralcontainers,pods/resize
create core pods/eviction
WRITE core configmaps,events,persistentvolumeclaims,replicationcontrollers,replicationcontrollers/scale,\
secrets,serviceaccounts,services,services/proxy
create core serviceaccounts/token
WRITE apps daemonsets,deployments,deployments/rollback,deployments/scale,replicasets,replicasets/scale,\
statefulsets,statefulsets/scale
WRITE autoscaling horizontalpodautoscalers
WRITE edgekube.io pushedimages
create,delete,get,patch,update edgekube.io pushedimages/registry
WRITE batch cronjobs,jobs
WRITE edgekube.io rolloutpolicies,stagedrollouts
WRITE policy poddisruptionbudgets
WRITE networking.k8s.io ingresses,networkpolicies
WRITE resource.k8s.io resourceclaims,resourceclaimtemplates
ALL coordination.k8s.io leases
"""
ADMIN = """
create authorization.k8s.io localsubjectaccessreviews
ALL rbac.authorization.k8s.io rolebindings,roles
"""
NODE_SSH = "create,get core nodes/ssh"
"""The rules of `edgekube:node-ssh`. No other role includes them, because they lead to a login on the host."""
