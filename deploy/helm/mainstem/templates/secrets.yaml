{{- /* Generated Secrets are read back at an upgrade. Like the volumes, they outlive the release. */ -}}
{{- $generated := dict
  "cluster" (dict "secret" (randAlphaNum 48 | b64enc))
  "admin" (dict "username" (b64enc "admin") "password" (randAlphaNum 32 | b64enc))
-}}
{{- range $section, $new := $generated }}
{{- if not (get $.Values $section).existingSecret }}
{{- $name := include "mainstem.secret" (dict "root" $ "section" $section) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "mainstem.metadata" (dict "root" $ "name" $name) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data: {{ (lookup "v1" "Secret" $.Release.Namespace $name).data | default $new | toJson }}
{{- end }}
{{- end }}
{{- with .Values.tiering }}
{{- if ne (empty .accessKeyId) (empty .secretAccessKey) }}
{{- fail "tiering.accessKeyId and tiering.secretAccessKey need each other" }}
{{- end }}
{{- if and .accessKeyId .existingSecret }}
{{- fail "set tiering.existingSecret or tiering.accessKeyId, not both" }}
{{- end }}
{{- if and (not .url) (or .accessKeyId .existingSecret .endpoint) }}
{{- fail "tiering.url is required with the other tiering values" }}
{{- end }}
{{- if .accessKeyId }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "mainstem.metadata" (dict "root" $ "name" (include "mainstem.secret" (dict "root" $ "section" "tiering"))) | nindent 2 }}
data:
  access-key-id: {{ b64enc .accessKeyId | quote }}
  secret-access-key: {{ b64enc .secretAccessKey | quote }}
{{- end }}
{{- end }}
