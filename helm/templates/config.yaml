apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "flotilla.fullname" . }}-config
  labels: {{- include "flotilla.labels" . | nindent 4 }}
data:
  flotilla.yaml: |
    {{- include "flotilla.config" .Values.config | trim | nindent 4 }}

{{/* Configuration keys as YAML. Helm parses whole numbers as floats, and toYaml would write large ones as 1.073741824e+10. */}}
{{- define "flotilla.config" -}}
{{- range $key, $value := . }}
{{- if kindIs "map" $value }}
{{ $key }}:
  {{- include "flotilla.config" $value | trim | nindent 2 }}
{{- else if and (kindIs "float64" $value) (eq (floor $value) $value) }}
{{ $key }}: {{ int64 $value }}
{{- else }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- else }}
{}
{{- end }}
{{- end -}}
