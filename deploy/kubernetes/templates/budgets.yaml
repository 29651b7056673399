{{- range $role, $_ := .Values.roles }}
---
# Draining a machine evicts one pod per role at a time. Unhealthy pods can always be evicted.
# The budget does not account for other datacenters: docs/operations/kubernetes.md.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "trunkline.metadata" (list $ $role) | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app.kubernetes.io/name: {{ $role }} } }
{{- end }}
