{{/* Parts of the pods that run models. All are empty without config.models. */}}

{{- define "flotilla.modelEnv" -}}
{{- if .Values.config.models -}}
- {name: HF_HUB_CACHE, value: /var/lib/flotilla-models}
{{- end }}
{{- end -}}

{{- define "flotilla.modelMount" -}}
{{- if .Values.config.models -}}
- {name: models, mountPath: /var/lib/flotilla-models}
{{- end }}
{{- end -}}

{{- define "flotilla.modelVolume" -}}
{{- if .Values.config.models -}}
- name: models
  {{- .Values.modelVolume | default (dict "emptyDir" (dict "sizeLimit" "10Gi")) | toYaml | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "flotilla.modelEgress" -}}
{{- if and .Values.config.models .Values.networkPolicy.modelEgress -}}
# The model hub and the endpoints of models.
{{ toYaml .Values.networkPolicy.modelEgress }}
{{- end }}
{{- end -}}
