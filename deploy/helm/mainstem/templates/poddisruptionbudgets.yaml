{{- if .Values.podDisruptionBudget.enabled }}
{{- range $role := splitList " " (include "mainstem.roles" .) }}
{{- $of := dict "root" $ "role" $role }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "mainstem.metadata" (dict "root" $ "role" $role "name" (include "mainstem.set" $of)) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "mainstem.selector" $of | nindent 6 }}
{{- end }}
{{- end }}
