{{/* The name of this release's datacenter. It is the prefix of all resource names. */}}
{{- define "trunkline.datacenter" -}}
{{ .Values.datacenter | default .Release.Name }}
{{- end }}

{{/*
The roles that are nodes. `port` is the internal listener, and `clients` marks the roles that serve the public API.
`named` marks the roles whose pods need stable names: those in the cluster map, and pop nodes, which receive forwarded pops.
`pushPort` marks the role whose pods also run a push node and serve Kafka's clients, and is that node's internal listener.
*/}}
{{- define "trunkline.nodes" -}}
push: { port: 7102, clients: true }
pop: { port: 7103, clients: true, named: true, pushPort: 7107 }
message-id: { port: 7104, named: true }
subscription-position: { port: 7105, named: true }
message-store: { port: 7106, named: true }
probe: { port: 7108 }
{{- end }}

{{/* The last port for Kafka's clients. After 9092, there is one for each broker, including those of removed datacenters. */}}
{{- define "trunkline.lastKafkaPort" -}}
{{ add 9092 (len (.Values.kafka.brokerOrder | default .Values.cluster.datacenters)) }}
{{- end }}

{{/* Is "true" if this release runs the backup, and otherwise empty. */}}
{{- define "trunkline.runsBackup" -}}
{{- $datacenter := .Values.backup.datacenter | default (first .Values.cluster.datacenters).name }}
{{- if and .Values.backup.url (eq $datacenter (include "trunkline.datacenter" .)) }}true{{ end }}
{{- end }}

{{/* The metadata of a resource. Arguments: the root context, the name without the prefix, and optionally more labels. */}}
{{- define "trunkline.metadata" -}}
{{- $root := first . -}}
name: {{ include "trunkline.datacenter" $root }}-{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  app.kubernetes.io/part-of: trunkline
  {{- range slice . 2 }}
  {{- range $key, $value := . }}
  {{ $key }}: {{ $value | quote }}
  {{- end }}
  {{- end }}
{{- end }}

{{/*
The metadata of a pod. Arguments: the root context, the role, and optionally the pod's configuration, whose change then
replaces the pod. The chart's keys take precedence over those of the role, and these over those of all pods.
*/}}
{{- define "trunkline.podMetadata" -}}
{{- $root := first . }}
{{- $role := index . 1 }}
{{- $own := ternary $root.Values.backup (get $root.Values.roles $role | default dict) (eq $role "backup") }}
{{- $labels := dict "app.kubernetes.io/name" $role "app.kubernetes.io/part-of" "trunkline" "datacenter" (include "trunkline.datacenter" $root) }}
{{- $annotations := dict }}
{{- range slice . 2 }}
{{- $_ := set $annotations "checksum/config" (sha256sum .) }}
{{- end -}}
labels: {{ mergeOverwrite dict ($root.Values.podLabels | default dict) ($own.podLabels | default dict) $labels | toJson }}
{{- with mergeOverwrite dict ($root.Values.podAnnotations | default dict) ($own.podAnnotations | default dict) $annotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* The name of a service account, or nothing if it is not set. Arguments: the root context, its values, and its default name. */}}
{{- define "trunkline.serviceAccount" -}}
{{- $account := index . 1 }}
{{- if $account.name }}
{{- $account.name }}
{{- else if $account.create }}
{{- include "trunkline.datacenter" (first .) }}-{{ last . }}
{{- end }}
{{- end }}

{{/* The settings of all pods. Arguments: the root context, the role, and the name of the role's certificate. */}}
{{- define "trunkline.pod" -}}
{{- $root := first . }}
{{- $role := index . 1 }}
{{- $network := $root.Values.network }}
{{- $account := include "trunkline.serviceAccount" (list $root $root.Values.serviceAccount "pods") }}
{{- if eq $role "backup" }}
{{- $account = include "trunkline.serviceAccount" (list $root $root.Values.backup.serviceAccount "backup") | default $account }}
{{- else if eq $role "message-store" }}
{{- $account = include "trunkline.serviceAccount" (list $root $root.Values.archive.serviceAccount "stores") | default $account }}
{{- end -}}
# No pod uses the Kubernetes API. A cloud identity does not need this token.
automountServiceAccountToken: false
{{- with $account }}
serviceAccountName: {{ quote . }}
{{- end }}
enableServiceLinks: false
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick (get $root.Values.roles $role | default dict) "nodeSelector" "tolerations" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
# Resolves the short names of the nodes in other datacenters.
dnsConfig:
  searches:
    {{- range without $network.namespaces $root.Release.Namespace }}
    - {{ . }}.svc.{{ $network.clusterDomain }}
    {{- end }}
    - {{ $network.domain }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
topologySpreadConstraints:
  {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - topologyKey: {{ . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: { matchLabels: { app.kubernetes.io/name: {{ $role }} } }
  {{- end }}
volumes:
  - { name: config, configMap: { name: {{ include "trunkline.datacenter" $root }}-{{ $role }} } }
  - name: certs
    projected:
      defaultMode: 288 # 0440
      sources:
        - secret: { name: trust }
        - secret: { name: {{ last . }}-tls, items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }] }
        {{- if eq $role "probe" }}
        - secret: { name: probe-token }
        {{- else if and (eq $role "pop") $root.Values.webhooks.allow }}
        - secret: { name: webhook-key }
        {{- else if and (eq $role "message-store") $root.Values.archive.locations }}
        - secret: { name: {{ quote $root.Values.archive.keySecretName }}, items: [{ key: archive.key, path: archive.key }] }
        {{- with $root.Values.archive.credentialsSecretName }}
        - secret: { name: {{ quote . }}, items: [{ key: archive-credentials.toml, path: archive-credentials.toml }] }
        {{- end }}
        {{- end }}
  {{- if has $role (list "push" "pop") }}
  # Holds a copy of the cluster map, so that the container can restart while no message-id node is reachable.
  - { name: map, emptyDir: {} }
  {{- end }}
{{- end }}

{{/* The settings of all containers. Arguments: the root context, the image's repository, and the role's values. */}}
{{- define "trunkline.container" -}}
{{- $root := first . }}
{{- $values := last . -}}
image: {{ printf "%s:%s" (index . 1) ($root.Values.image.tag | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $root.Values.image.pullPolicy }}
resources:
  requests: { cpu: {{ $values.cpu | quote }}, memory: {{ $values.memory }} }
  limits: { memory: {{ $values.memory }} }
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
volumeMounts:
  - { name: config, mountPath: /etc/trunkline, readOnly: true }
  # Without subPath, so that the files follow changes of the Secrets.
  - { name: certs, mountPath: /etc/trunkline-certs, readOnly: true }
  {{- if $values.volume }}
  - { name: data, mountPath: /var/lib/trunkline }
  {{- end }}
{{- end }}

{{/* A value in TOML. Helm's toToml is no alternative, because it writes the integers of a values file as floats. */}}
{{- define "trunkline.toml" -}}
{{- if kindIs "map" . -}}
{ {{ range $index, $key := keys . | sortAlpha }}{{ if $index }}, {{ end }}{{ $key }} = {{ include "trunkline.toml" (get $ $key) }}{{ end }} }
{{- else if kindIs "slice" . -}}
[{{ range $index, $item := . }}{{ if $index }}, {{ end }}{{ include "trunkline.toml" $item }}{{ end }}]
{{- else -}}
{{ toRawJson . }}
{{- end }}
{{- end }}

{{/* The configuration file of a node. Arguments: the root context and the role. */}}
{{- define "trunkline.config" -}}
{{- $root := first . }}
{{- $role := last . }}
{{- $node := get (include "trunkline.nodes" $root | fromYaml) $role }}
{{- $datacenter := include "trunkline.datacenter" $root }}
{{- $seeds := list }}
{{- $endpoints := list }}
{{- $kafkaEndpoints := list }}
{{- $names := list }}
{{- /* Only a load balancer has a record in the domain. */}}
{{- $domain := ternary (printf ".%s" $root.Values.network.domain) "" $root.Values.loadBalancers.edge }}
{{- range $root.Values.cluster.datacenters }}
{{- $seeds = append $seeds (printf "%s-message-id-1:7104" .name) }}
{{- $endpoints = append $endpoints (printf "%s=%s-edge:7101" .name .name) }}
{{- $kafkaEndpoints = append $kafkaEndpoints (printf "%s=%s-edge:9092" .name .name) }}
{{- $names = append $names .name }}
{{- end }}
{{- $brokers := list }}
{{- range $root.Values.kafka.brokerOrder | default $names }}
{{- $brokers = append $brokers (printf "%s=%s-edge%s:9092" . . $domain) }}
{{- end }}
{{- if $node.clients }}
{{- /* A new pod has no saved cluster map. In a network cut, it needs one of the local voters. */}}
{{- range until (int (get $root.Values.roles "message-id").replicas) }}
{{- $seeds = prepend $seeds (printf "%s-message-id-%d:7104" $datacenter (add1 .)) }}
{{- end }}
{{- $seeds = uniq $seeds }}
{{- end }}
{{- $any := ternary "[::]" "0.0.0.0" (contains ":" $root.Values.network.cidr) }}
{{- $config := dict
  "cluster" (dict "name" $root.Values.cluster.name "seeds" $seeds)
  "node" (dict "datacenter" $datacenter "data-dir" "/var/lib/trunkline")
  "tls" (dict "ca" "/etc/trunkline-certs/ca.pem" "cert" "/etc/trunkline-certs/tls.crt" "key" "/etc/trunkline-certs/tls.key")
  "auth" (dict "jwks-file" "/etc/trunkline-certs/jwks.json")
  "listen" (dict $role (printf "%s:%v" $any $node.port) "admin" (printf "%s:7120" $any)) }}
{{- if $node.clients }}
{{- $_ := set $config.listen "clients" (printf "%s:7101" $any) }}
{{- /* The network policies admit clients only through the edge proxy, which sets this header. */}}
{{- $_ := set $config.auth "trust-forwarded-for" true }}
{{- else if eq $role "probe" }}
{{- $_ := set $config "probe" (dict "endpoints" (join "," $endpoints) "token-file" "/etc/trunkline-certs/token") }}
{{- if $root.Values.kafka.enabled }}
{{- $_ := set $config.probe "kafka-endpoints" (join "," $kafkaEndpoints) }}
{{- end }}
{{- else if eq $role "message-id" }}
{{- /* The web console uses the probe's endpoints by default. */}}
{{- $_ := set $config "probe" (dict "endpoints" (join "," $endpoints)) }}
{{- end }}
{{- with $node.pushPort }}
{{- $_ := set $config.listen "push" (printf "%s:%v" $any .) }}
{{- $_ := set $config.node "health-role" $role }}
{{- if $root.Values.kafka.enabled }}
{{- $_ := set $config.listen "kafka" (printf "%s:9092" $any) }}
{{- $_ := set $config "kafka" (dict "brokers" (join "," $brokers)) }}
{{- end }}
{{- end }}
{{- $webhooks := $root.Values.webhooks }}
{{- if and (eq $role "pop") $webhooks.allow }}
{{- $_ := set $config "pop" (dict "webhook-allow" $webhooks.allow "webhook-hosts" $webhooks.hosts "webhook-key" "/etc/trunkline-certs/webhook.key") }}
{{- end }}
{{- if and (eq $role "message-store") $root.Values.archive.locations }}
{{- $_ := set $config "archive" (dict "key-file" "/etc/trunkline-certs/archive.key") }}
{{- if $root.Values.archive.credentialsSecretName }}
{{- $_ := set $config.archive "credentials-file" "/etc/trunkline-certs/archive-credentials.toml" }}
{{- end }}
{{- end }}
{{- $own := (get $root.Values.roles $role).config | default dict }}
{{- range $section, $settings := mergeOverwrite $config (deepCopy $root.Values.config) (deepCopy $own) }}
[{{ $section }}]
{{- range $key, $value := $settings }}
{{ $key }} = {{ include "trunkline.toml" $value }}
{{- end }}
{{- end }}
{{- end }}
