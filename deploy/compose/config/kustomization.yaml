# Makes these files available to ../../kubernetes, because kustomize reads files only from its own directory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
configMapGenerator:
  - { name: push, files: [push.toml] }
  - { name: pop, files: [pop.toml] }
  - { name: probe, files: [probe.toml] }
  - { name: message-id, files: [message-id.toml, map-full.toml] }
  - { name: subscription-position, files: [subscription-position.toml] }
  - { name: message-store, files: [message-store.toml] }
  - { name: edge, files: [edge.cfg] }
