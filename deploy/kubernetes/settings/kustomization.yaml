# Edit the files in this directory before the first `kubectl apply`: docs/operations/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [settings.yaml, storage-class.yaml]
images:
  - { name: trunkline, newName: registry.example/trunkline, newTag: 0.1.0 }
  - { name: trunkline-edge, newName: registry.example/trunkline-edge, newTag: 0.1.0 }
patches:
  # Gives load balancers private addresses that other regions can reach. These annotations are for Google Cloud.
  - target: { kind: Service }
    patch: |
      apiVersion: v1
      kind: Service
      metadata:
        name: any
        annotations:
          networking.gke.io/load-balancer-type: Internal
          networking.gke.io/internal-load-balancer-allow-global-access: "true"
replacements:
  - source: { kind: ConfigMap, name: settings, fieldPath: data.domain }
    targets:
      - { select: { kind: StatefulSet }, fieldPaths: [spec.template.spec.dnsConfig.searches.0] }
      - { select: { kind: Deployment }, fieldPaths: [spec.template.spec.dnsConfig.searches.0] }
      - { select: { kind: Job }, fieldPaths: [spec.template.spec.dnsConfig.searches.0] }
  - source: { kind: ConfigMap, name: settings, fieldPath: data.network }
    targets:
      - { select: { kind: Service, name: edge }, fieldPaths: [spec.loadBalancerSourceRanges.0] }
      - select: { kind: NetworkPolicy, name: nodes }
        fieldPaths: [spec.ingress.0.from.1.ipBlock.cidr, spec.egress.0.to.1.ipBlock.cidr]
      - { select: { kind: NetworkPolicy, name: probe }, fieldPaths: [spec.egress.0.to.1.ipBlock.cidr] }
