{{- $cluster := .Values.cluster }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "trunkline.metadata" (list . "cluster-init") | nindent 2 }}
data:
  map.toml: |
    name = {{ quote $cluster.name }}
    replicas-per-datacenter = {{ $cluster.replicasPerDatacenter }}
    voters-per-datacenter = {{ $cluster.votersPerDatacenter }}
    buckets = {{ int $cluster.buckets }}
    {{- with $cluster.orderingGroups | int }}
    ordering-groups = {{ . }}
    {{- end }}
    {{- with $cluster.positionGroups | int }}
    position-groups = {{ . }}
    {{- end }}
    {{- with $cluster.storeWorkers | int }}
    store-workers = {{ . }}
    {{- end }}
    datacenters = [
    {{- range $cluster.datacenters }}
        { name = {{ quote .name }}{{ with .roundTripMs }}, round-trip-ms = {{ include "trunkline.toml" . }}{{ end }} },
    {{- end }}
    ]
    nodes = [
    {{- range $datacenter := $cluster.datacenters }}
    {{- range $role, $node := include "trunkline.nodes" $ | fromYaml }}
    {{- $values := get $.Values.roles $role }}
    {{- if $values.volume }}
    {{- range until (int $values.replicas) }}
    {{- $name := printf "%s-%s-%d" $datacenter.name $role (add1 .) }}
        { name = "{{ $name }}", role = "{{ $role }}", datacenter = "{{ $datacenter.name }}", address = "{{ $name }}:{{ $node.port }}" },
    {{- end }}
    {{- end }}
    {{- end }}
    {{- end }}
    ]
    {{- range $name, $url := .Values.archive.locations }}
    archive.{{ $name }} = {{ toRawJson $url }}
    {{- end }}
---
# Waits until the nodes of all datacenters respond, and initializes the cluster. It leaves an existing cluster as it is,
# so every datacenter runs it. It is the only pod that has the operator certificate.
# It is not a Helm hook, because the first datacenter's install would then wait for the other datacenters.
apiVersion: batch/v1
kind: Job
# A Job cannot be changed, so each revision has its own.
metadata: {{- include "trunkline.metadata" (list . (printf "cluster-init-%d" .Release.Revision)) | nindent 2 }}
spec:
  backoffLimit: 100
  ttlSecondsAfterFinished: 60
  template:
    metadata: {{- include "trunkline.podMetadata" (list . "cluster-init") | nindent 6 }}
    spec:
      {{- include "trunkline.pod" (list . "cluster-init" "operator") | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: cluster-init
          {{- include "trunkline.container" (list . .Values.image.repository (dict "cpu" "100m" "memory" "256Mi")) | nindent 10 }}
          args: [cluster, init, --if-missing, --map, /etc/trunkline/map.toml, --timeout, 10m]
          env:
            - { name: TRUNKLINE_CA, value: /etc/trunkline-certs/ca.pem }
            - { name: TRUNKLINE_CERT, value: /etc/trunkline-certs/tls.crt }
            - { name: TRUNKLINE_CERT_KEY, value: /etc/trunkline-certs/tls.key }
