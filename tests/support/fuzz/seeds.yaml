# Valid objects of many kinds. The fuzzer mutates them to generate its inputs.
{apiVersion: v1, kind: ConfigMap, metadata: {name: a, labels: {x: y}, annotations: {n: m}}, data: {k: v}, binaryData: {b: AAEC}}
---
{apiVersion: v1, kind: Secret, metadata: {name: a}, type: Opaque, data: {k: dg==}, stringData: {s: t}}
---
apiVersion: v1
kind: Pod
metadata: {name: a, labels: {app: a}, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: a, uid: u, controller: true}], finalizers: [example.com/f]}
spec:
  initContainers: [{name: i, image: "x:1", restartPolicy: Always}]
  containers:
    - name: c
      image: x:1
      command: [a]
      env: [{name: A, value: b}, {name: P, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      ports: [{containerPort: 80, name: http, protocol: TCP}]
      resources: {limits: {cpu: 100m, memory: 1Gi}, requests: {cpu: 50m}}
      livenessProbe: {httpGet: {port: http, path: /}, periodSeconds: 3}
      readinessProbe: {exec: {command: [a]}}
      volumeMounts: [{name: v, mountPath: /v, subPath: a}]
      securityContext: {runAsUser: 1000, capabilities: {drop: [ALL]}}
  volumes:
    - {name: v, emptyDir: {sizeLimit: 1Mi}}
    - {name: p, projected: {sources: [{configMap: {name: a}}, {serviceAccountToken: {path: t}}]}}
  tolerations: [{key: k, operator: Exists, effect: NoExecute, tolerationSeconds: 3}]
  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: k, operator: In, values: [v]}]}]}}}
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {a: b}}}]
---
{apiVersion: v1, kind: Service, metadata: {name: a}, spec: {selector: {a: b}, type: NodePort, ports: [{name: h, port: 80, targetPort: http}], sessionAffinity: ClientIP}}
---
{apiVersion: v1, kind: Namespace, metadata: {name: fuzz, labels: {pod-security.kubernetes.io/enforce: privileged}}}
---
{apiVersion: v1, kind: Node, metadata: {name: a}, spec: {taints: [{key: k, effect: NoSchedule}], podCIDR: 10.42.0.0/24, podCIDRs: [10.42.0.0/24]}}
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: a}, spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /x}, storageClassName: s}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: a}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: a}, imagePullSecrets: [{name: s}]}
---
{apiVersion: v1, kind: Event, metadata: {name: a}, involvedObject: {kind: Pod, name: a, namespace: default}, reason: R, type: Normal, count: 1, firstTimestamp: "2026-01-01T00:00:00Z"}
---
{apiVersion: v1, kind: LimitRange, metadata: {name: a}, spec: {limits: [{type: Container, default: {cpu: 1}, max: {cpu: 2}}]}}
---
{apiVersion: v1, kind: ResourceQuota, metadata: {name: a}, spec: {hard: {pods: 1000, requests.cpu: 1000}, scopes: [NotTerminating]}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: a}, subsets: [{addresses: [{ip: 10.1.1.1}], ports: [{port: 80}]}]}
---
{apiVersion: v1, kind: ReplicationController, metadata: {name: a}, spec: {replicas: 1, selector: {a: b}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: x}]}}}}
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: a}, spec: {replicas: 1, strategy: {rollingUpdate: {maxSurge: 25%, maxUnavailable: 1}}, selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: x}]}}}}
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: a}, spec: {serviceName: a, selector: {matchExpressions: [{key: a, operator: Exists}]}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: x}]}}, volumeClaimTemplates: [{metadata: {name: d}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: a}, spec: {selector: {matchLabels: {a: b}}, template: {metadata: {labels: {a: b}}, spec: {containers: [{name: c, image: x}]}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: a}, spec: {completions: 2, completionMode: Indexed, podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [1]}}]}, template: {spec: {restartPolicy: Never, containers: [{name: c, image: x}]}}}}
---
{apiVersion: batch/v1, kind: CronJob, metadata: {name: a}, spec: {schedule: "*/5 * * * *", timeZone: Europe/Berlin, jobTemplate: {spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: x}]}}}}}}
---
{apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, metadata: {name: a}, spec: {maxReplicas: 3, scaleTargetRef: {kind: Deployment, name: a, apiVersion: apps/v1}, metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}], behavior: {scaleDown: {policies: [{type: Pods, value: 1, periodSeconds: 60}]}}}}
---
{apiVersion: autoscaling/v1, kind: HorizontalPodAutoscaler, metadata: {name: b}, spec: {maxReplicas: 3, targetCPUUtilizationPercentage: 50, scaleTargetRef: {kind: Deployment, name: a, apiVersion: apps/v1}}}
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: a}, spec: {maxUnavailable: 30%, selector: {matchLabels: {a: b}}}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: a}, spec: {tls: [{hosts: [a.b], secretName: s}], rules: [{host: a.b, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: a, port: {number: 80}}}}]}}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: a}, spec: {podSelector: {}, policyTypes: [Ingress], ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}], ports: [{port: 80, endPort: 90}]}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: a}, addressType: IPv4, endpoints: [{addresses: [10.1.1.1], conditions: {ready: true}}], ports: [{name: h, port: 80}]}
---
{apiVersion: events.k8s.io/v1, kind: Event, metadata: {name: b}, eventTime: "2026-01-01T00:00:00.000000Z", reportingController: c, reportingInstance: i, action: A, reason: R, type: Normal, regarding: {kind: Pod, name: a, namespace: default}}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: a}, spec: {holderIdentity: h, leaseDurationSeconds: 3, renewTime: "2026-01-01T00:00:00.000000Z"}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: Role, metadata: {name: a}, rules: [{apiGroups: [""], resources: [pods], verbs: [get], resourceNames: [a]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: a}, aggregationRule: {clusterRoleSelectors: [{matchLabels: {a: b}}]}, rules: [{nonResourceURLs: [/x], verbs: [get]}]}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: a}, roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: a}, subjects: [{kind: User, name: u, apiGroup: rbac.authorization.k8s.io}]}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: a}, provisioner: example.com/p, parameters: {a: b}, volumeBindingMode: Immediate, allowedTopologies: [{matchLabelExpressions: [{key: k, values: [v]}]}]}
---
{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: a}, value: 10, preemptionPolicy: Never}
---
{apiVersion: certificates.k8s.io/v1, kind: CertificateSigningRequest, metadata: {name: a}, spec: {request: LS0t, signerName: example.com/s, usages: [client auth]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: a}, spec: {matchConstraints: {resourceRules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [x]}]}, variables: [{name: v, expression: "1 + 1"}], validations: [{expression: "object.x == 1", messageExpression: "'no'"}]}}
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: a}, webhooks: [{name: w.example.com, admissionReviewVersions: [v1], sideEffects: None, failurePolicy: Ignore, matchConditions: [{name: m, expression: "false"}], clientConfig: {service: {name: a, namespace: default}}, rules: [{apiGroups: [none.example.com], apiVersions: [v1], operations: [CREATE], resources: [x]}]}]}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: things, kind: Thing, shortNames: [th]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}, scale: {specReplicasPath: .spec.n, statusReplicasPath: .status.n}}
      additionalPrinterColumns: [{name: N, type: integer, jsonPath: .spec.n}]
      selectableFields: [{jsonPath: .spec.s}]
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              x-kubernetes-validations: [{rule: "self.n >= 0", message: "no"}]
              properties:
                n: {type: integer, default: 1, minimum: -1}
                s: {type: string, pattern: "^[a-z]*$", maxLength: 10}
                l: {type: array, items: {type: object, properties: {k: {type: string}}, required: [k]}, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [k]}
                m: {type: object, additionalProperties: {x-kubernetes-int-or-string: true}}
                e: {type: object, x-kubernetes-preserve-unknown-fields: true, x-kubernetes-embedded-resource: true}
            status: {type: object, properties: {n: {type: integer}}}
---
{apiVersion: example.com/v1, kind: Thing, metadata: {name: a}, spec: {n: 2, s: abc, l: [{k: x}], m: {a: 1}, e: {apiVersion: v1, kind: X, metadata: {name: e}, any: 1}}}
