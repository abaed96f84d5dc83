{{/* Upgrades that cannot roll, and the protection against downgrades. A version is the tag or the digest of an image. Versions such
     as 1.2.3 are ordered by their numbers, and all others by their first start in the release. */}}

{{/* The version of the internal gRPC packages, as in flotilla.peer.v2. Pods with data have it in the label flotilla/protocol. */}}
{{- define "flotilla.protocol" -}}
2
{{- end -}}

{{/* Not empty if a StatefulSet in the cluster, or one of its pods, has another protocol. Parameter: that of _pod.tpl. */}}
{{- define "flotilla.hasOtherProtocol" -}}
{{- $set := printf "%s-%s" (include "flotilla.fullname" .root) .component }}
{{- $pods := list }}
{{- with lookup "apps/v1" "StatefulSet" .root.Release.Namespace $set }}
{{- $pods = append $pods .spec.template }}
{{- end }}
{{- range (lookup "v1" "Pod" .root.Release.Namespace "").items }}
{{- if regexMatch (printf "^%s-[0-9]+$" $set) .metadata.name }}
{{- $pods = append $pods . }}
{{- end }}
{{- end }}
{{- range $pods }}
{{- if ne (dig "metadata" "labels" "flotilla/protocol" "" .) (include "flotilla.protocol" .) }}
{{- "true" }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Parameter: the name of an image. */}}
{{- define "flotilla.version" -}}
{{- regexFind "[^:]+$" . }}
{{- end -}}

{{/* Text that sorts like the numbers at the start of a version, or empty without such numbers. Parameter: the version. */}}
{{- define "flotilla.versionKey" -}}
{{- range regexFindAll "[0-9]+" (regexFind "^v?[0-9]+[.][0-9]+[.][0-9]+" .) -1 }}
{{- printf "%020d" (atoi .) }}
{{- end }}
{{- end -}}

{{/* The versions that have opened the data of a StatefulSet, oldest first and separated by spaces. Parameter: that of _pod.tpl, with
     the set in the cluster as "live". */}}
{{- define "flotilla.startedVersions" -}}
{{- $versions := dig "metadata" "annotations" "flotilla/started-versions" "" .live | splitList " " }}
{{- $pattern := printf "^%s-%s-[0-9]+$" (include "flotilla.fullname" .root) .component }}
{{- range $pod := (lookup "v1" "Pod" .root.Release.Namespace "").items }}
{{- if regexMatch $pattern $pod.metadata.name }}
{{- range $container := $pod.spec.containers }}
{{- range dig "status" "containerStatuses" list $pod }}
{{- if and (eq "flotilla" .name) (eq "flotilla" $container.name) .containerID }}
{{- $versions = append $versions (include "flotilla.version" $container.image) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $versions | compact | uniq | join " " }}
{{- end -}}

{{/* Annotations of a StatefulSet with data, for the next upgrade and for downgrade.yaml. Fails for a downgrade that is not forced.
     Parameter: that of _pod.tpl. */}}
{{- define "flotilla.versionAnnotations" -}}
{{- $set := printf "%s-%s" (include "flotilla.fullname" .root) .component }}
{{- $live := lookup "apps/v1" "StatefulSet" .root.Release.Namespace $set }}
{{- $present := "" }}
{{- with $live }}
{{- $present = include "flotilla.version" (first .spec.template.spec.containers).image }}
{{- end }}
{{- $wanted := include "flotilla.version" (include "flotilla.image" .root) }}
{{- $wantedKey := include "flotilla.versionKey" $wanted }}
{{- $kept := list }}
{{- $newer := "" }}
{{- range include "flotilla.startedVersions" (dict "root" .root "component" .component "live" $live) | splitList " " | compact }}
{{- $key := include "flotilla.versionKey" . }}
{{- $areNumbered := and (ne $key "") (ne $wantedKey "") (ne $key $wantedKey) }}
{{- if ternary (gt $key $wantedKey) (has $wanted $kept) $areNumbered }}
{{- $newer = . }}
{{- else }}
{{- $kept = append $kept . }}
{{- end }}
{{- end }}
{{- /* If the set already has the wanted version, the newer pods remain from a forced downgrade. */}}
{{- $isDowngrade := and (ne $newer "") (ne $wanted $present) }}
{{- /* A flag would stay set with --reuse-values, and permit all later downgrades. The number of a revision permits only one. */}}
{{- $revision := .root.Release.Revision }}
{{- if and $isDowngrade (ne (int .root.Values.image.forceDowngradeInRevision) $revision) }}
{{- $problem := printf "image: refusing the downgrade of %s from %s to %s" $set $newer $wanted }}
{{- $cause := "Helm does not reuse the values of a failed upgrade, even if its rollout has finished" }}
{{- $stay := ternary (printf "image.digest=sha256:%s" $newer) (printf "image.tag=%s" $newer) (regexMatch "^[0-9a-f]{64}$" $newer) }}
{{- fail (printf "%s. %s. To keep the newer version, add --set-string %s. To force the downgrade, add --set image.forceDowngradeInRevision=%d" $problem $cause $stay $revision) }}
{{- end -}}
flotilla/started-versions: {{ slice $kept (sub (len $kept) 50 | max 0) | default list | join " " | quote }}
flotilla/forced-downgrade-from: {{ ternary $present "" $isDowngrade | quote }}
{{- end -}}
