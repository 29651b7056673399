# For the Prometheus Operator. Prometheus must run in the namespace `monitoring`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [nodes.yaml, rules.yaml]
