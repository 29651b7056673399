{{- $accounts := dict "pods" .Values.serviceAccount "stores" .Values.archive.serviceAccount }}
{{- if include "trunkline.runsBackup" . }}
{{- $_ := set $accounts "backup" .Values.backup.serviceAccount }}
{{- end }}
{{- range $default, $account := $accounts }}
{{- if $account.create }}
{{- $metadata := include "trunkline.metadata" (list $ $default) | fromYaml }}
{{- $_ := set $metadata "name" (include "trunkline.serviceAccount" (list $ $account $default)) }}
{{- with $account.annotations }}
{{- $_ := set $metadata "annotations" . }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $metadata }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
