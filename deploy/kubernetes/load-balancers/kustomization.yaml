# For datacenters that cannot reach each other's pods: adds a load balancer for each node that is addressed by name.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: { kind: Service, labelSelector: reached-from=everywhere }
    patch: |
      apiVersion: v1
      kind: Service
      metadata: { name: any }
      spec:
        type: LoadBalancer
        clusterIP: null
        loadBalancerSourceRanges: [NETWORK]
replacements:
  - source: { kind: ConfigMap, name: settings, fieldPath: data.network }
    targets:
      - { select: { kind: Service }, reject: [{ name: push }, { name: pop }, { name: message-id }, { name: nodes }], fieldPaths: [spec.loadBalancerSourceRanges.0] }
