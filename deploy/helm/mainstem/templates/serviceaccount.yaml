apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "mainstem.metadata" (dict "root" . "name" (include "mainstem.fullname" .)) | nindent 2 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
# Nodes do not call the Kubernetes API.
automountServiceAccountToken: false
