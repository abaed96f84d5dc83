{{/* The generated keys in keys.yaml. Parameter of each: the root. */}}

{{/* Not empty if the API uses the generated keys. */}}
{{- define "flotilla.generatesApiKeys" -}}
{{- $own := .Values.config.security | default dict }}
{{- $jwt := $own.jwt | default dict }}
{{- $hasTokens := or $own.oidc $jwt.hs_secret_file $jwt.rs_public_key_file $jwt.es_public_key_file }}
{{- if and (dig "generateKeys" true .Values.security) (not (or $own.api_keys_file $hasTokens ($own.tls).client_ca_file)) }}
{{- "true" }}
{{- end }}
{{- end -}}

{{/* Not empty if the members identify each other by the generated key. */}}
{{- define "flotilla.generatesClusterKey" -}}
{{- $own := .Values.config.security | default dict }}
{{- if and (dig "generateKeys" true .Values.security) (eq .Values.tier "cluster") (not (or $own.cluster_key_file ($own.peer_tls).cert_file)) }}
{{- "true" }}
{{- end }}
{{- end -}}

{{/* The files that the servers need, as JSON: variable to entry of the secret. No server receives an API key itself. */}}
{{- define "flotilla.keyFiles" -}}
{{- $files := dict }}
{{- if include "flotilla.generatesApiKeys" . }}
{{- $_ := set $files "FLOTILLA_SECURITY_API_KEYS_FILE" "keys.json" }}
{{- end }}
{{- if include "flotilla.generatesClusterKey" . }}
{{- $_ := set $files "FLOTILLA_SECURITY_CLUSTER_KEY_FILE" "cluster.key" }}
{{- end }}
{{- toJson $files }}
{{- end -}}
