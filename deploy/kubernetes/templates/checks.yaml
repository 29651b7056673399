{{- /* Rejects the mistakes that values.schema.json cannot express. */}}
{{- $datacenter := include "trunkline.datacenter" . }}
{{- $cluster := .Values.cluster }}
{{- $names := list }}
{{- range $cluster.datacenters }}
{{- if has .name $names }}
{{- fail (printf "cluster.datacenters lists %s twice" .name) }}
{{- end }}
{{- if and $.Values.kafka.brokerOrder (not (has .name $.Values.kafka.brokerOrder)) }}
{{- fail (printf "kafka.brokerOrder lacks the datacenter %s; add new datacenters at its end" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- end }}
{{- range $index, $from := $cluster.datacenters }}
{{- range $to := slice $cluster.datacenters (add1 $index) }}
{{- if not (or (hasKey ($from.roundTripMs | default dict) $to.name) (hasKey ($to.roundTripMs | default dict) $from.name)) }}
{{- fail (printf "cluster.datacenters has no roundTripMs between %s and %s" $from.name $to.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if gt (int $cluster.storeWorkers) (max 1 (int $cluster.orderingGroups)) }}
{{- fail "cluster.storeWorkers must be at most cluster.orderingGroups" }}
{{- end }}
{{- if not (has $datacenter $names) }}
{{- fail (printf "the datacenter %q is not in cluster.datacenters (%s); name the release after one of them, or set `datacenter`" $datacenter (join ", " $names)) }}
{{- end }}
{{- if and .Values.backup.datacenter (not (has .Values.backup.datacenter $names)) }}
{{- fail (printf "backup.datacenter is %q, but must be one of cluster.datacenters (%s)" .Values.backup.datacenter (join ", " $names)) }}
{{- end }}
{{- if and .Values.backup.recipients (not .Values.backup.keySecretName) }}
{{- fail "backup.recipients needs backup.keySecretName, because each backup reads the previous one" }}
{{- end }}
{{- with .Values.archive.locations }}
{{- if ne (keys . | sortAlpha | join ",") (sortAlpha (concat $names list) | join ",") }}
{{- fail (printf "archive.locations must have exactly the names in cluster.datacenters (%s)" (join ", " $names)) }}
{{- end }}
{{- end }}
{{- $created := dict }}
{{- range list (list "serviceAccount" .Values.serviceAccount "pods") (list "backup.serviceAccount" .Values.backup.serviceAccount "backup") (list "archive.serviceAccount" .Values.archive.serviceAccount "stores") }}
{{- $key := first . }}
{{- $account := index . 1 }}
{{- if and $account.annotations (not $account.create) }}
{{- fail (printf "%s.annotations needs %s.create, because the chart does not change an existing service account" $key $key) }}
{{- end }}
{{- if $account.create }}
{{- $name := include "trunkline.serviceAccount" (list $ $account (last .)) }}
{{- if hasKey $created $name }}
{{- fail (printf "%s and %s both create %s; to share it, remove %s.create" (get $created $name) $key $name $key) }}
{{- end }}
{{- $_ := set $created $name $key }}
{{- end }}
{{- end }}
{{- if and (or .Values.loadBalancers.edge .Values.loadBalancers.nodes) (not .Values.loadBalancers.annotations) }}
{{- fail "loadBalancers.annotations is required, because most clouds give a load balancer a public address by default; set your cloud's annotation for a private one (docs/operations/kubernetes.md), or turn the load balancers off" }}
{{- end }}

{{- range $role, $key := dict "message-id" "votersPerDatacenter" "subscription-position" "votersPerDatacenter" "message-store" "replicasPerDatacenter" }}
{{- $replicas := int (get $.Values.roles $role).replicas }}
{{- if lt $replicas (int (get $cluster $key)) }}
{{- fail (printf "roles.%s.replicas is %d, but must be at least cluster.%s, which is %v" $role $replicas $key (get $cluster $key)) }}
{{- end }}
{{- /* An entry that is left from an earlier removal would disable the next check for a node that has joined again. */}}
{{- range until $replicas }}
{{- $name := printf "%s-%s-%d" $datacenter $role (add1 .) }}
{{- if has $name $cluster.retired }}
{{- fail (printf "cluster.retired lists %s, but roles.%s.replicas is %d; lower the replicas, or remove the name from the list" $name $role $replicas) }}
{{- end }}
{{- end }}
{{- /* Helm cannot read the cluster map, so the operator confirms that a pod has left it. */}}
{{- with lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-%s" $datacenter $role) }}
{{- range untilStep $replicas (int .spec.replicas) 1 }}
{{- $name := printf "%s-%s-%d" $datacenter $role (add1 .) }}
{{- if not (has $name $cluster.retired) }}
{{- fail (printf "this upgrade would delete %s; remove it from the cluster map first, and then list it in cluster.retired (docs/operations/kubernetes.md)" $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
