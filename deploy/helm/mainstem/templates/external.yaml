{{- /* A Kafka client must reach each leader itself, so each pod has a Service. Only the listener `external` is published. */}}
{{- $owners := dict }}
{{- range $role := list "broker" "gateway" }}
{{- $of := dict "root" $ "role" $role }}
{{- $external := include "mainstem.external" $of | fromJson }}
{{- range $n, $pod := include "mainstem.externalPods" $of | fromJsonArray }}
{{- $isNodePort := eq $external.type "NodePort" }}
{{- /* A node port is taken on every Kubernetes node, whatever the host. */}}
{{- $claim := ternary (printf "node port %d" (int $pod.port)) (printf "address %s" (lower $pod.address)) $isNodePort }}
{{- with get $owners $claim }}
{{- fail (printf "%ss.external gives %s the %s, which %s has: each pod needs its own" $role $pod.pod $claim .) }}
{{- end }}
{{- $_ := set $owners $claim $pod.pod }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "mainstem.metadata" (dict "root" $ "role" $role "name" $pod.pod) | nindent 2 }}
  annotations: {{ $external.annotations | default (dict) | toJson | replace "{n}" (toString $n) | replace "{host}" $pod.host }}
spec:
  type: {{ $external.type }}
  {{- with $.Values.ipFamilies }}
  {{- include "mainstem.ipFamilies" . | nindent 2 }}
  {{- end }}
  {{- range $key, $value := pick $external "externalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" }}
  {{- if $value }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  # A broker still leads partitions while its preStop hook waits.
  publishNotReadyAddresses: true
  selector:
    {{- include "mainstem.selector" $of | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $pod.pod }}
  ports:
    - {name: kafka-external, port: 9094{{ if $isNodePort }}, nodePort: {{ int $pod.port }}{{ end }}}
{{- end }}
{{- end }}
{{- if $owners }}
{{- include "mainstem.checkExternalListener" . }}
{{- end }}
