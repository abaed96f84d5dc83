{{- if or (include "flotilla.generatesApiKeys" .) (include "flotilla.generatesClusterKey" .) }}
{{- $name := printf "%s-keys" (include "flotilla.fullname" .) }}
# The keys of the release. Only the first installation generates them. `helm template` cannot read the existing ones, so the secret is
# immutable: Kubernetes rejects other keys, which would lock out the clients and split the cluster.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
immutable: true
{{- with lookup "v1" "Secret" .Release.Namespace $name }}
data: {{- toYaml .data | nindent 2 }}
{{- else }}
data:
  {{- $rows := list }}
  {{- range $role := list "admin" "monitor" }}
  {{- $id := randBytes 32 | sha256sum | trunc 16 }}
  {{- $secret := randBytes 32 | sha256sum }}
  {{- $grants := list (dict "role" $role) }}
  {{- $rows = append $rows (dict "id" $id "name" $role "sha256" (sha256sum $secret) "grants" $grants "created" (now | unixEpoch | int64)) }}
  {{ $role }}.key: {{ printf "fl_%s_%s" $id $secret | b64enc }}
  {{- end }}
  keys.json: {{ dict "version" 1 "keys" $rows | toJson | b64enc }}
  cluster.key: {{ randBytes 32 | sha256sum | b64enc }}
{{- end }}
{{- end }}
