# The default configuration enables integrations that need the internet, so the test replaces it.
apiVersion: v1
kind: ConfigMap
metadata: {name: home-assistant}
data:
  configuration.yaml: |
    frontend:
    history:
    http:
      use_x_forwarded_for: true
      # A pod in the host's network sees a proxy on another node at that node's address.
      trusted_proxies: [10.244.0.0/14, 10.50.0.10, 10.50.0.11]
