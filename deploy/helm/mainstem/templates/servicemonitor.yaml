{{- if .Values.serviceMonitor.enabled }}
{{- $login := required "serviceMonitor.existingSecret is required: /metrics needs a login" .Values.serviceMonitor.existingSecret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "mainstem.fullname" . | quote }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge (dict) .Values.serviceMonitor.labels (include "mainstem.labels" (dict "root" .) | fromYaml) | toJson }}
spec:
  selector:
    matchLabels:
      {{- include "mainstem.selector" (dict "root" .) | nindent 6 }}
  endpoints:
    # Only the headless Services have this port, so each pod is scraped once, ready or not.
    - port: admin
      path: /metrics
      scheme: https
      interval: {{ .Values.serviceMonitor.interval }}
      # The dashboard and the alerts take one job, with "mainstem" in its name, for a cluster.
      # Releases in different namespaces may have the same name.
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ .Release.Namespace }}/{{ include "mainstem.fullname" . }}{{ if not (contains "mainstem" (include "mainstem.fullname" .)) }}-mainstem{{ end }}
      basicAuth:
        username: {name: {{ quote $login }}, key: username}
        password: {name: {{ quote $login }}, key: password}
      tlsConfig:
        # Pods are scraped by address, which the certificate does not name.
        serverName: {{ include "mainstem.fullname" . }}.{{ include "mainstem.domain" . }}
        ca:
          secret: {name: {{ include "mainstem.secret" (dict "root" . "section" "tls") | quote }}, key: ca.crt}
{{- end }}
