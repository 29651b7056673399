{{- $datacenter := include "trunkline.datacenter" . }}
{{- $balancers := .Values.loadBalancers }}
{{- $hostname := "external-dns.alpha.kubernetes.io/hostname" }}
# The entry point for all clients and operators.
apiVersion: v1
kind: Service
metadata:
  {{- include "trunkline.metadata" (list . "edge") | nindent 2 }}
  {{- if $balancers.edge }}
  annotations: {{ merge (dict $hostname (printf "%s-edge.%s" $datacenter .Values.network.domain)) $balancers.annotations | toJson }}
  {{- end }}
spec:
  {{- if $balancers.edge }}
  type: LoadBalancer
  loadBalancerSourceRanges: [{{ quote .Values.network.cidr }}]
  {{- else }}
  type: ClusterIP
  {{- end }}
  ports:
    - { name: clients, port: 7101, targetPort: clients }
    - { name: admin, port: 7120, targetPort: operators }
    {{- if .Values.kafka.enabled }}
    {{- range $port := untilStep 9092 (include "trunkline.lastKafkaPort" . | add1 | int) 1 }}
    - { name: kafka-{{ $port }}, port: {{ $port }} }
    {{- end }}
    {{- end }}
  selector: { app.kubernetes.io/name: edge }
---
# All nodes, for monitoring.
apiVersion: v1
kind: Service
metadata: {{- include "trunkline.metadata" (list . "nodes" (dict "scraped" "yes")) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: admin, port: 7120, targetPort: admin }]
  selector: { app.kubernetes.io/part-of: trunkline }

{{- range $role, $port := dict "push" 7101 "pop" 7101 "message-id" 7120 }}
---
# The edge proxy discovers all these pods and runs its own health checks.
apiVersion: v1
kind: Service
metadata: {{- include "trunkline.metadata" (list $ $role) | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: edge, port: {{ $port }} }]
  selector: { app.kubernetes.io/name: {{ $role }} }
{{- end }}

{{- range $role, $node := include "trunkline.nodes" . | fromYaml }}
{{- if $node.named }}
{{- range until (int (get $.Values.roles $role).replicas) }}
{{- $name := printf "%s-%d" $role (add1 .) }}
{{- $record := dict $hostname (printf "%s-%s.%s" $datacenter $name $.Values.network.domain) }}
{{- $selector := dict "app.kubernetes.io/name" $role "apps.kubernetes.io/pod-index" (add1 . | toString) }}
---
# Resolves a node's name to its pod, even if the pod is not ready, because nodes wait for each other.
apiVersion: v1
kind: Service
metadata:
  {{- include "trunkline.metadata" (list $ $name) | nindent 2 }}
  {{- if not $balancers.nodes }}
  annotations: {{ toJson $record }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: {{ $node.port }} }]
  selector: {{ toJson $selector }}
{{- if $balancers.nodes }}
---
# The node's address for other datacenters. It is a second Service, because a headless one cannot become a load balancer.
apiVersion: v1
kind: Service
metadata:
  {{- include "trunkline.metadata" (list $ (printf "%s-lb" $name)) | nindent 2 }}
  annotations: {{ merge $record $balancers.annotations | toJson }}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: [{{ quote $.Values.network.cidr }}]
  publishNotReadyAddresses: true
  ports: [{ name: nodes, port: {{ $node.port }} }]
  selector: {{ toJson $selector }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
