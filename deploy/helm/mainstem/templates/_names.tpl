{{/* Templates that take a `role`, "broker" or "gateway", get a dict with that and `root`. */}}

{{/* A StatefulSet's name may have 52 characters. Cutting it could give two releases the same objects. */}}
{{- define "mainstem.fullname" -}}
{{- $derived := ternary .Release.Name (printf "%s-mainstem" .Release.Name) (contains "mainstem" .Release.Name) -}}
{{- $name := .Values.fullnameOverride | default $derived -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,42}$" $name) -}}
{{- fail (printf "%q must be a letter and at most 42 more letters, digits and hyphens: set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The roles that have pods, separated by blanks. */}}
{{- define "mainstem.roles" -}}
broker{{ if .Values.gateways.replicas }} gateway{{ end }}
{{- end -}}

{{/* The StatefulSet of a role, and its headless Service. */}}
{{- define "mainstem.set" -}}
{{ include "mainstem.fullname" .root }}-{{ .role }}
{{- end -}}

{{/* The Service for the clients of a role. */}}
{{- define "mainstem.service" -}}
{{ include "mainstem.fullname" .root }}{{ if eq .role "gateway" }}-gateways{{ end }}
{{- end -}}

{{/* What follows a Service's name in its full name, which resolves from every namespace. */}}
{{- define "mainstem.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* What follows a pod's name in its full name. */}}
{{- define "mainstem.podDomain" -}}
{{ include "mainstem.set" . }}.{{ include "mainstem.domain" .root }}
{{- end -}}

{{/* The Secret of `section` of the values: "cluster", "admin", "tls" or "tiering". */}}
{{- define "mainstem.secret" -}}
{{ (get .root.Values .section).existingSecret | default (printf "%s-%s" (include "mainstem.fullname" .root) .section) }}
{{- end -}}

{{- define "mainstem.selector" -}}
app.kubernetes.io/name: mainstem
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
{{- with .role }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end -}}

{{- define "mainstem.labels" -}}
{{ include "mainstem.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ .root.Chart.Name }}-{{ .root.Chart.Version }}
{{- end -}}

{{/* An object's `name`, namespace and labels. The role is optional. */}}
{{- define "mainstem.metadata" -}}
name: {{ .name | quote }}
namespace: {{ .root.Release.Namespace | quote }}
labels:
  {{- include "mainstem.labels" . | nindent 2 }}
{{- end -}}
