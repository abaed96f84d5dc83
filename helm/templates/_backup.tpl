{{/* Parts of the pods that call an object store. Shard nodes and the single pod write backups. With config.storage.objects, read
     replicas need the credentials too. Parameter of each: root and component. */}}

{{- define "flotilla.writesBackups" -}}
{{- if and .root.Values.backup.to (ne .component "replica") }}true{{ end }}
{{- end -}}

{{- define "flotilla.callsStore" -}}
{{- if or (include "flotilla.writesBackups" .) ((.root.Values.config).storage).objects .root.Values.backup.keepAccess }}true{{ end }}
{{- end -}}

{{- define "flotilla.backupLabels" -}}
{{- if and (include "flotilla.callsStore" .) .root.Values.backup.podLabels }}
{{- toYaml .root.Values.backup.podLabels }}
{{- end }}
{{- end -}}

{{/* Continues the list `env` of a container. */}}
{{- define "flotilla.backupEnv" -}}
{{- $backup := .root.Values.backup }}
{{- if include "flotilla.writesBackups" . }}
{{- if and $backup.continuous (eq (int $backup.intervalSeconds) 0) }}
{{- fail "backup.continuous: requires a backup.intervalSeconds of at least 1, got 0" }}
{{- end }}
- {name: FLOTILLA_BACKUP_TO, value: {{ quote $backup.to }}}
- {name: FLOTILLA_BACKUP_CONTINUOUS, value: {{ $backup.continuous | default false | quote }}}
{{- range $name, $number := pick $backup "intervalSeconds" "bytesPerSecond" "keepLast" "keepDaily" "keepWeekly" "keepMarkerHours" }}
- {name: FLOTILLA_BACKUP_{{ snakecase $name | upper }}, value: {{ int64 $number | quote }}}
{{- end }}
{{- if $backup.keySecret.name }}
- {name: FLOTILLA_BACKUP_KEY_FILE, value: /etc/flotilla-backup/key}
{{- end }}
{{- else if and $backup.continuous (not $backup.to) }}
{{- fail "backup.continuous: requires backup.to" }}
{{- end }}
{{- if include "flotilla.callsStore" . }}
{{- if $backup.caSecret.name }}
- {name: FLOTILLA_BACKUP_CA_FILE, value: /etc/flotilla-backup-ca/ca.crt}
{{- end }}
{{- range $name, $value := $backup.env }}
- {name: {{ quote $name }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- end -}}

{{- define "flotilla.backupCredentials" -}}
{{- if and (include "flotilla.callsStore" .) .root.Values.backup.credentialsSecret -}}
envFrom:
  - secretRef: {name: {{ .root.Values.backup.credentialsSecret }}}
{{- end }}
{{- end -}}

{{- define "flotilla.backupMounts" -}}
{{- if and (include "flotilla.writesBackups" .) .root.Values.backup.keySecret.name }}
- {name: backup-key, mountPath: /etc/flotilla-backup, readOnly: true}
{{- end }}
{{- if and (include "flotilla.callsStore" .) .root.Values.backup.caSecret.name }}
- {name: backup-ca, mountPath: /etc/flotilla-backup-ca, readOnly: true}
{{- end }}
{{- end -}}

{{- define "flotilla.backupVolumes" -}}
{{- $backup := .root.Values.backup }}
{{- if and (include "flotilla.writesBackups" .) $backup.keySecret.name }}
- name: backup-key
  secret: {secretName: {{ $backup.keySecret.name }}, defaultMode: 0440, items: [{key: {{ quote $backup.keySecret.key }}, path: key}]}
{{- end }}
{{- if and (include "flotilla.callsStore" .) $backup.caSecret.name }}
- name: backup-ca
  secret: {secretName: {{ $backup.caSecret.name }}, defaultMode: 0440, items: [{key: {{ quote $backup.caSecret.key }}, path: ca.crt}]}
{{- end }}
{{- end -}}
