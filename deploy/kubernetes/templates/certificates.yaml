{{- if .Values.certManager.enabled }}
# The certificates of `trunkline certs init`, issued by cert-manager. A node's DNS names state its cluster and its role.
# ca.pem stays in the Secret `trust`, because the ca.crt of cert-manager cannot hold two CAs during a rotation.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{- include "trunkline.metadata" (list . "ca") | nindent 2 }}
spec: { ca: { secretName: ca } }
{{- range $role := append (keys .Values.roles | sortAlpha) "operator" }}
{{- /* The pop pods also run a push node. */}}
{{- $name := ternary "push-pop" $role (eq $role "pop") }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "trunkline.metadata" (list $ $name) | nindent 2 }}
spec:
  secretName: {{ $name }}-tls
  commonName: {{ $name }}
  dnsNames:
    {{- /* The edge proxy is not a node, so it has a plain server certificate. */}}
    {{- if ne $role "edge" }}
    - node.{{ $.Values.cluster.name }}.trunkline.internal
    - {{ $role }}.{{ $.Values.cluster.name }}.trunkline.internal
    {{- end }}
    {{- if eq $role "pop" }}
    - push.{{ $.Values.cluster.name }}.trunkline.internal
    {{- end }}
    {{- /* Operators reach the message-id nodes, and Kafka's clients the pop pods, under the names of the edge proxy. */}}
    {{- if has $role (list "edge" "message-id" "pop") }}
    {{- range $.Values.cluster.datacenters }}
    - {{ .name }}-edge
    - {{ .name }}-edge.{{ $.Values.network.domain }}
    {{- end }}
    {{- end }}
    {{- if has $role (list "edge" "message-id" "probe") }}
    - localhost
    {{- end }}
  usages: [digital signature, server auth{{ if ne $role "edge" }}, client auth{{ end }}]
  issuerRef: { kind: Issuer, name: {{ include "trunkline.datacenter" $ }}-ca }
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
  # Valid for 90 days and renewed with 45 left, so the alert at 30 days fires only if renewals fail.
  duration: 2160h
  renewBefore: 1080h
{{- end }}
{{- end }}
