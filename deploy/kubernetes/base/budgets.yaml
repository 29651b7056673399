# Draining a machine evicts one pod per service at a time. Unhealthy pods can always be evicted.
# These budgets do not account for other datacenters: docs/operations/kubernetes.md.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: push }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: push } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: pop }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: pop } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: edge }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: edge } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: message-id }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: message-id } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: subscription-position }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: subscription-position } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: message-store }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: message-store } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: probe }
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: probe } }
