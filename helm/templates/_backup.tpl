{{/* Parts of the pods that write backups: the shard nodes, or the single pod. Parameter of each: .Values.backup. All are empty without
     backup.to. */}}

{{- define "flotilla.backupLabels" -}}
{{- if and .to .podLabels }}
{{- toYaml .podLabels }}
{{- end }}
{{- end -}}

{{/* Continues the list `env` of a container. */}}
{{- define "flotilla.backupEnv" -}}
{{- if .to }}
{{- if and .continuous (eq (int .intervalSeconds) 0) }}
{{- fail "backup.continuous: requires a backup.intervalSeconds of at least 1, got 0" }}
{{- end }}
- {name: FLOTILLA_BACKUP_TO, value: {{ quote .to }}}
- {name: FLOTILLA_BACKUP_CONTINUOUS, value: {{ .continuous | default false | quote }}}
{{- range $name, $number := pick . "intervalSeconds" "bytesPerSecond" "keepLast" "keepDaily" "keepWeekly" "keepMarkerHours" }}
- {name: FLOTILLA_BACKUP_{{ snakecase $name | upper }}, value: {{ int64 $number | quote }}}
{{- end }}
{{- if .keySecret.name }}
- {name: FLOTILLA_BACKUP_KEY_FILE, value: /etc/flotilla-backup/key}
{{- end }}
{{- if .caSecret.name }}
- {name: FLOTILLA_BACKUP_CA_FILE, value: /etc/flotilla-backup-ca/ca.crt}
{{- end }}
{{- range $name, $value := .env }}
- {name: {{ quote $name }}, value: {{ quote $value }}}
{{- end }}
{{- else if .continuous }}
{{- fail "backup.continuous: requires backup.to" }}
{{- end }}
{{- end -}}

{{- define "flotilla.backupCredentials" -}}
{{- if and .to .credentialsSecret -}}
envFrom:
  - secretRef: {name: {{ .credentialsSecret }}}
{{- end }}
{{- end -}}

{{- define "flotilla.backupMounts" -}}
{{- if and .to .keySecret.name }}
- {name: backup-key, mountPath: /etc/flotilla-backup, readOnly: true}
{{- end }}
{{- if and .to .caSecret.name }}
- {name: backup-ca, mountPath: /etc/flotilla-backup-ca, readOnly: true}
{{- end }}
{{- end -}}

{{- define "flotilla.backupVolumes" -}}
{{- if and .to .keySecret.name }}
- name: backup-key
  secret: {secretName: {{ .keySecret.name }}, defaultMode: 0440, items: [{key: {{ quote .keySecret.key }}, path: key}]}
{{- end }}
{{- if and .to .caSecret.name }}
- name: backup-ca
  secret: {secretName: {{ .caSecret.name }}, defaultMode: 0440, items: [{key: {{ quote .caSecret.key }}, path: ca.crt}]}
{{- end }}
{{- end -}}
