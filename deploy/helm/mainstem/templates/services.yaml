{{- define "mainstem.ipFamilies" -}}
ipFamilies: {{ toJson . }}
ipFamilyPolicy: {{ ternary "SingleStack" "RequireDualStack" (eq (len .) 1) }}
{{- end }}
{{- range $role := splitList " " (include "mainstem.roles" .) }}
{{- $of := dict "root" $ "role" $role }}
{{- $values := get $.Values (printf "%ss" $role) }}
---
# Gives each pod the name that it advertises. Admin HTTP is only here, so that a load balancer does not publish it.
apiVersion: v1
kind: Service
metadata:
  {{- include "mainstem.metadata" (dict "root" $ "role" $role "name" (include "mainstem.set" $of)) | nindent 2 }}
spec:
  clusterIP: None
  {{- with $.Values.ipFamilies }}
  {{- include "mainstem.ipFamilies" . | nindent 2 }}
  {{- end }}
  # The seeds must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "mainstem.selector" $of | nindent 4 }}
  ports:
    - {name: cluster, port: 9301}
    - {name: kafka, port: 9092}
    - {name: mqtts, port: 8883}
    - {name: admin, port: 9404}
---
# Any ready pod, for MQTT clients and for a Kafka client's first connection.
apiVersion: v1
kind: Service
metadata:
  {{- include "mainstem.metadata" (dict "root" $ "role" $role "name" (include "mainstem.service" $of)) | nindent 2 }}
  annotations: {{ toJson $values.service.annotations }}
spec:
  type: {{ $values.service.type }}
  {{- with $.Values.ipFamilies }}
  {{- include "mainstem.ipFamilies" . | nindent 2 }}
  {{- end }}
  {{- with $values.service.externalTrafficPolicy }}
  {{- if eq $values.service.type "ClusterIP" }}
  {{- fail (printf "%ss.service.externalTrafficPolicy needs the type NodePort or LoadBalancer" $role) }}
  {{- end }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  {{- range $key := list "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- with get $values.service $key }}
  {{- if ne $values.service.type "LoadBalancer" }}
  {{- fail (printf "%ss.service.%s needs the type LoadBalancer" $role $key) }}
  {{- end }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "mainstem.selector" $of | nindent 4 }}
  ports:
    - {name: kafka, port: 9092}
    - {name: mqtts, port: 8883}
    - {name: mqtt-wss, port: 8084}
    {{- range $.Values.extraPorts }}
    - {name: {{ quote .name }}, port: {{ int .port }}}
    {{- end }}
{{- end }}
