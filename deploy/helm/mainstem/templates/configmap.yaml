apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "mainstem.metadata" (dict "root" . "name" (include "mainstem.fullname" .)) | nindent 2 }}
data:
  mainstem.toml: |
    {{- include "mainstem.config" . | trim | nindent 4 }}
