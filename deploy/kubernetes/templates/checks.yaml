{{- /* Rejects the mistakes that values.schema.json cannot express. */}}
{{- $datacenter := include "trunkline.datacenter" . }}
{{- $cluster := .Values.cluster }}
{{- $names := list }}
{{- range $cluster.datacenters }}
{{- $names = append $names .name }}
{{- end }}
{{- range $index, $from := $cluster.datacenters }}
{{- range $to := slice $cluster.datacenters (add1 $index) }}
{{- if not (or (hasKey ($from.roundTripMs | default dict) $to.name) (hasKey ($to.roundTripMs | default dict) $from.name)) }}
{{- fail (printf "cluster.datacenters has no roundTripMs between %s and %s" $from.name $to.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if not (has $datacenter $names) }}
{{- fail (printf "the datacenter %q is not in cluster.datacenters (%s); name the release after one of them, or set `datacenter`" $datacenter (join ", " $names)) }}
{{- end }}
{{- if and .Values.backup.datacenter (not (has .Values.backup.datacenter $names)) }}
{{- fail (printf "backup.datacenter is %q, but must be one of cluster.datacenters (%s)" .Values.backup.datacenter (join ", " $names)) }}
{{- end }}

{{- range $role, $key := dict "message-id" "votersPerDatacenter" "subscription-position" "votersPerDatacenter" "message-store" "replicasPerDatacenter" }}
{{- $replicas := int (get $.Values.roles $role).replicas }}
{{- if lt $replicas (int (get $cluster $key)) }}
{{- fail (printf "roles.%s.replicas is %d, but must be at least cluster.%s, which is %v" $role $replicas $key (get $cluster $key)) }}
{{- end }}
{{- /* Scaling down would stop nodes that the cluster map still lists. New nodes would never join. */}}
{{- with lookup "v1" "ConfigMap" $.Release.Namespace (printf "%s-cluster-init" $datacenter) }}
{{- $installed := regexFindAll (printf "name = \"%s-%s-[0-9]+\"" $datacenter $role) (get .data "map.toml") -1 | len }}
{{- if ne $replicas $installed }}
{{- fail (printf "roles.%s.replicas is %d in the cluster map and cannot change to %d; see docs/operations/capacity.md" $role $installed $replicas) }}
{{- end }}
{{- end }}
{{- end }}
