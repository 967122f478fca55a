{{/* The pods' addresses for Kafka clients outside Kubernetes. These templates take `root` and `role`. */}}

{{/* The `external` values of a role as JSON, or {} without a type. `helm upgrade --reuse-values` may lack the values. */}}
{{- define "mainstem.external" -}}
{{- $external := (get .root.Values (printf "%ss" .role)).external | default (dict) -}}
{{- $key := printf "%ss.external" .role -}}
{{- range $name, $value := $external -}}
{{- if and $value (not $external.type) -}}
{{- fail (printf "%s.%s needs %s.type: NodePort or LoadBalancer" $key $name $key) -}}
{{- end -}}
{{- end -}}
{{- if $external.type -}}
{{- if eq (empty $external.host) (empty $external.hosts) -}}
{{- fail (printf "%s.type needs either %s.host or %s.hosts" $key $key $key) -}}
{{- end -}}
{{- if ne (eq $external.type "NodePort") (not (empty $external.firstNodePort)) -}}
{{- fail (printf "%s.firstNodePort and the type NodePort need each other" $key) -}}
{{- end -}}
{{- range $name := list "loadBalancerClass" "loadBalancerSourceRanges" -}}
{{- if and (get $external $name) (ne $external.type "LoadBalancer") -}}
{{- fail (printf "%s.%s needs the type LoadBalancer" $key $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- ternary (dict) $external (empty $external.type) | toJson -}}
{{- end -}}

{{/* Takes a host, and puts an IPv6 address into the brackets that it needs before a port. */}}
{{- define "mainstem.bracketed" -}}
{{ ternary (printf "[%s]" .) . (contains ":" .) }}
{{- end -}}

{{/* A JSON list with the `pod`, `host`, `port` and `address` of each pod. The list is empty without a type. */}}
{{- define "mainstem.externalPods" -}}
{{- $external := include "mainstem.external" . | fromJson -}}
{{- $replicas := int (get .root.Values (printf "%ss" .role)).replicas -}}
{{- if and $external.hosts (lt (len ($external.hosts | default (list))) $replicas) -}}
{{- fail (printf "%ss.external.hosts needs an entry for each of the %d pods" .role $replicas) -}}
{{- end -}}
{{- if and $external (eq $replicas 0) -}}
{{- fail (printf "%ss.external needs %ss.replicas above 0" .role .role) -}}
{{- end -}}
{{- $pods := list -}}
{{- range $n := until (ternary 0 $replicas (empty $external)) -}}
{{- $host := $external.host | default "" | replace "{n}" (toString $n) -}}
{{- with $external.hosts -}}
{{- $host = index . $n -}}
{{- end -}}
{{- if has $host (list "0.0.0.0" "::") -}}
{{- fail (printf "%ss.external needs a host that clients can reach, and %s is none" $.role $host) -}}
{{- end -}}
{{- $port := ternary (add $external.firstNodePort $n) 9094 (eq $external.type "NodePort") | int -}}
{{- if gt $port 65535 -}}
{{- fail (printf "%ss.external.firstNodePort leaves no port for pod %d" $.role $n) -}}
{{- end -}}
{{- $pod := printf "%s-%d" (include "mainstem.set" $) $n -}}
{{- $address := printf "%s:%d" (include "mainstem.bracketed" $host) $port -}}
{{- $pods = append $pods (dict "pod" $pod "host" $host "port" $port "address" $address) -}}
{{- end -}}
{{- toJson $pods -}}
{{- end -}}

{{/*
The flags that add the listener `external`, each after a blank. The shell computes the pod's address, so that a new pod
restarts no other. Flags outrank `extraEnv` and `config`, so neither can take TLS or the login from this listener.
*/}}
{{- define "mainstem.externalFlags" -}}
{{- $external := include "mainstem.external" . | fromJson -}}
{{- if $external -}}
{{- $ordinal := "${POD_NAME##*-}" -}}
{{- $host := include "mainstem.bracketed" ($external.host | default "") | replace "{n}" $ordinal -}}
{{- with $external.hosts -}}
{{- $hosts := list -}}
{{- range . -}}
{{- $hosts = append $hosts (include "mainstem.bracketed" .) -}}
{{- end -}}
{{- $host = printf "$(echo '%s' | cut -d, -f$((1 + %s)))" (join "," $hosts) $ordinal -}}
{{- end -}}
{{- $port := ternary (printf "$((%d + %s))" (int $external.firstNodePort) $ordinal) "9094" (eq $external.type "NodePort") -}}
{{- printf " --set 'kafka.listeners=external://%s:9094'" (include "mainstem.anyAddress" .root) -}}
{{- printf " --set \"kafka.advertised.listeners=external://%s:%s\"" $host $port -}}
{{- print " --set listener.security.protocol.map=kafka:SASL_SSL,external:SASL_SSL" -}}
{{- end -}}
{{- end -}}

{{/* Takes only the root, and fails if other values set something that the listener `external` would replace. */}}
{{- define "mainstem.checkExternalListener" -}}
{{- $config := dict -}}
{{- include "mainstem.flatten" (dict "from" .Values.config "to" $config "prefix" "") -}}
{{- range $key := list "kafka.listeners" "kafka.advertised.listeners" "listener.security.protocol.map" -}}
{{- if hasKey $config $key -}}
{{- fail (printf "config.%s is set by the chart when pods have external addresses" $key) -}}
{{- end -}}
{{- range $.Values.extraEnv -}}
{{- if eq (toString .name) (print "MAINSTEM_" ($key | replace "." "_" | upper)) -}}
{{- fail (printf "%s of extraEnv is set by the chart when pods have external addresses" .name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraPorts -}}
{{- if or (eq (int .port) 9094) (eq .name "kafka-external") -}}
{{- fail "extraPorts cannot have the port 9094 or the name kafka-external when pods have external addresses" -}}
{{- end -}}
{{- end -}}
{{- end -}}
