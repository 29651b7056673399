# Settings shared by all pods.
apiVersion: apps/v1
kind: any
metadata: { name: any }
spec:
  template:
    spec:
      # No pod uses the Kubernetes API.
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Resolves short node names, including those of other datacenters.
      dnsConfig: { searches: [DOMAIN] }
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/part-of: trunkline } }
          matchLabelKeys: [app.kubernetes.io/name]
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app.kubernetes.io/part-of: trunkline } }
          matchLabelKeys: [app.kubernetes.io/name]
