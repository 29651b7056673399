# New York: kubectl apply -k deploy/kubernetes/nyc
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namePrefix: nyc-
resources: [../base]
components:
  - ../settings
  # Enable if datacenters cannot reach each other's pods:
  # - ../load-balancers
  # Enable if cert-manager issues the certificates:
  # - ../cert-manager
  # Enable if you use the Prometheus Operator:
  # - ../monitoring
labels:
  - { pairs: { datacenter: nyc }, includeTemplates: true }
