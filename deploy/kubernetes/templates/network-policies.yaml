{{- /* The pods of all datacenters: those in this Kubernetes cluster by their namespace, and the others by their address. */}}
{{- $namespaces := append .Values.network.namespaces .Release.Namespace | uniq }}
{{- $selector := dict "matchExpressions" (list (dict "key" "kubernetes.io/metadata.name" "operator" "In" "values" $namespaces)) }}
{{- $datacenters := list (dict "namespaceSelector" $selector) (dict "ipBlock" (dict "cidr" .Values.network.cidr)) | toJson }}
{{- $kafka := dict "port" 9092 "endPort" (include "trunkline.lastKafkaPort" . | int) | toJson }}
# Traffic is denied unless a policy below allows it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "default-deny") | nindent 2 }}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "dns") | nindent 2 }}
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
    - ports: [{ protocol: UDP, port: 53 }, { protocol: TCP, port: 53 }]
---
# Traffic between nodes, including those of other datacenters.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "nodes") | nindent 2 }}
spec:
  podSelector:
    matchExpressions: [{ key: app.kubernetes.io/name, operator: NotIn, values: [edge, backup] }]
  policyTypes: [Ingress, Egress]
  ingress:
    - from: {{ $datacenters }}
      ports: [{ port: 7102, endPort: 7108 }]
  egress:
    - to: {{ $datacenters }}
      ports: [{ port: 7102, endPort: 7108 }]
    {{- range .Values.network.extraEgress }}
    - {{ toJson . }}
    {{- end }}
---
# The probe, and the web console of the message-id nodes, connect to the client address of every datacenter.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "to-edge") | nindent 2 }}
spec:
  podSelector:
    matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [probe, message-id] }]
  policyTypes: [Egress]
  egress:
    - to: {{ $datacenters }}
      ports: [{ port: 7101 }, { port: 9092 }]
---
# Clients and operators connect through the edge proxy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "edge") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: edge } }
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{ port: clients }, { port: operators }, {{ $kafka }}]
  egress:
    - to: [{ podSelector: { matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [push, pop, message-id] }] } }]
      ports: [{ port: clients }, { port: admin }, {{ $kafka }}]
---
# The edge proxy checks the nodes' health on the admin port, and passes admin connections to the message-id nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "from-edge") | nindent 2 }}
spec:
  podSelector:
    matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [push, pop, message-id] }]
  policyTypes: [Ingress]
  ingress:
    - from: [{ podSelector: { matchLabels: { app.kubernetes.io/name: edge } } }]
      ports: [{ port: clients }, { port: admin }, {{ $kafka }}]
{{- if .Values.webhooks.allow }}
---
# The pop nodes connect to the endpoints of webhooks.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "webhooks") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: pop } }
  policyTypes: [Egress]
  egress: {{ toJson .Values.webhooks.egress }}
{{- end }}
{{- if .Values.archive.locations }}
{{- $egress := .Values.archive.egress }}
{{- range .Values.archive.locations }}
{{- with regexFind "[?&]endpoint=https?://[^&/]+" . }}
{{- $port := regexFind ":[0-9]+$" . | trimPrefix ":" | default (ternary 443 80 (contains "=https:" .)) }}
{{- $egress = append $egress (dict "ports" (list (dict "port" (int $port)))) }}
{{- end }}
{{- if not $.Values.archive.credentialsSecretName }}
{{- /* The ports of GKE's metadata server, and of the agent of EKS Pod Identity. Other identities need only port 443. */}}
{{- $services := dict "gs" (dict "169.254.169.254" 80 "169.254.169.252" 988) "s3" (dict "169.254.170.23" 80) }}
{{- range $address, $port := get $services (substr 0 2 .) | default dict }}
{{- $egress = append $egress (dict "to" (list (dict "ipBlock" (dict "cidr" (printf "%s/32" $address)))) "ports" (list (dict "port" $port))) }}
{{- end }}
{{- end }}
{{- end }}
---
# The stores connect to the archive locations of all datacenters, and to the service that gives them their cloud identity.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "trunkline.metadata" (list . "archive") | nindent 2 }}
spec:
  podSelector: { matchLabels: { app.kubernetes.io/name: message-store } }
  policyTypes: [Egress]
  egress: {{ uniq $egress | toJson }}
{{- end }}
