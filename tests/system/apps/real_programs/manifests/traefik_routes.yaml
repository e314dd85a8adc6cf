# Home Assistant is behind an Ingress without a class.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: home-assistant}
spec:
  rules:
    - host: home-assistant.home.arpa
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: home-assistant, port: {name: http}}
---
# Prometheus is behind an IngressRoute with TLS and two Middlewares. The test creates the Secret `certificate`.
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: prometheus, namespace: monitoring}
spec:
  entryPoints: [websecure]
  tls: {secretName: certificate}
  routes:
    - kind: Rule
      match: Host(`monitoring.home.arpa`) && PathPrefix(`/prometheus`)
      middlewares: [{name: login}, {name: strip-prefix}]
      services: [{name: prometheus, port: 9090}]
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: login, namespace: monitoring}
spec:
  basicAuth: {secret: login}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: strip-prefix, namespace: monitoring}
spec:
  stripPrefix: {prefixes: [/prometheus]}
---
apiVersion: v1
kind: Secret
metadata: {name: login, namespace: monitoring}
type: kubernetes.io/basic-auth
stringData: {username: owner, password: correct-horse}
---
# Node-RED is behind the Gateway API. The test's CRDs have no defaults, so these objects set every field.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: home}
spec:
  gatewayClassName: traefik
  listeners:
    - name: web
      port: 8000
      protocol: HTTP
      allowedRoutes:
        namespaces: {from: Same}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: node-red}
spec:
  parentRefs:
    - {group: gateway.networking.k8s.io, kind: Gateway, name: home}
  hostnames: [node-red.home.arpa]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /}
      backendRefs:
        - {group: "", kind: Service, name: node-red, port: 1880, weight: 1}
