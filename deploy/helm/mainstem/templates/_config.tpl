{{/* Copies the leaves of `from` into `to` under dotted keys, since `--set config.num.partitions=6` nests them. */}}
{{- define "mainstem.flatten" -}}
{{- range $key, $value := .from -}}
{{- $key = printf "%s%s" $.prefix $key -}}
{{- if kindIs "map" $value -}}
{{- include "mainstem.flatten" (dict "from" $value "to" $.to "prefix" (printf "%s." $key)) -}}
{{- else if hasKey $.to $key -}}
{{- fail (printf "config.%s is set twice, or is set by the chart" $key) -}}
{{- else -}}
{{- $_ := set $.to $key $value -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The host of every listener. A listener on [::] takes IPv4 too. */}}
{{- define "mainstem.anyAddress" -}}
{{ ternary "[::]" "0.0.0.0" (has "IPv6" (.Values.ipFamilies | default (list))) }}
{{- end -}}

{{/* mainstem.toml of all nodes. Secrets, and what differs between pods, are in the environment. */}}
{{- define "mainstem.config" -}}
{{- $brokers := dict "root" . "role" "broker" -}}
{{- $seeds := list -}}
{{- range until (int (min .Values.brokers.replicas .Values.brokers.voters)) -}}
{{- $seeds = append $seeds (printf "%s-%d.%s:9301" (include "mainstem.set" $brokers) . (include "mainstem.podDomain" $brokers)) -}}
{{- end -}}
{{- $any := include "mainstem.anyAddress" . -}}
{{- /* data.dir is below the mount point: the node must own it to close it to other users. */ -}}
{{- $keys := dict
  "data.dir" "/data/node"
  "cluster.listen" (print $any ":9301")
  "cluster.seeds" (join "," $seeds)
  "kafka.listen" (print $any ":9092")
  "listener.security.protocol.map" "kafka:SASL_SSL"
  "mqtt.listen" ""
  "mqtt.ws.listen" ""
  "mqtt.tls.listen" (print $any ":8883")
  "mqtt.wss.listen" (print $any ":8084")
  "admin.listen" (print $any ":9404")
  "admin.tls.enable" true
  "mainstem.security.enable" true
  "mainstem.bootstrap.password.file" "/secrets/admin/password"
  "ssl.keystore.location" "/secrets/tls/tls.crt"
  "mainstem.ssl.key.location" "/secrets/tls/tls.key"
-}}
{{- /* Only a named listener can have a certificate of its own. */ -}}
{{- if .Values.tls.mqttExistingSecret -}}
{{- range $transport, $port := dict "tls" 8883 "wss" 8084 -}}
{{- $listener := printf "mqtt.listeners.devices%s" $transport -}}
{{- $_ := set $keys (printf "mqtt.%s.listen" $transport) "" -}}
{{- $_ = set $keys (print $listener ".listen") (printf "%s:%d" $any $port) -}}
{{- $_ = set $keys (print $listener ".transport") $transport -}}
{{- $_ = set $keys (print $listener ".keystore.location") "/secrets/mqtt-tls/tls.crt" -}}
{{- $_ = set $keys (print $listener ".key.location") "/secrets/mqtt-tls/tls.key" -}}
{{- end -}}
{{- end -}}
{{- with .Values.tiering -}}
{{- if .url -}}
{{- $_ := set $keys "remote.log.storage.system.enable" true -}}
{{- $_ = set $keys "mainstem.tier.url" .url -}}
{{- if .region -}}
{{- $_ = set $keys "mainstem.tier.s3.region" .region -}}
{{- end -}}
{{- $_ = set $keys "mainstem.tier.s3.endpoint" .endpoint -}}
{{- $_ = set $keys "mainstem.tier.s3.credentials" (ternary "environment" "static" (empty (or .existingSecret .accessKeyId))) -}}
{{- end -}}
{{- end -}}
{{- include "mainstem.flatten" (dict "from" .Values.config "to" $keys "prefix" "") -}}
{{- range list "node.id" "broker.id" "process.roles" "broker.rack" "kafka.advertise" "cluster.advertise" "cluster.secret"
  "cluster.second.secret" "mainstem.bootstrap.user" "mainstem.tier.s3.access.key.id" "mainstem.tier.s3.secret.access.key" -}}
{{- if hasKey $keys . -}}
{{- fail (printf "config.%s is set by the chart" .) -}}
{{- end -}}
{{- end -}}
{{- /* A JSON scalar is a TOML value too. */ -}}
{{- range $key, $value := $keys -}}
{{ $key }} = {{ toRawJson $value }}
{{ end -}}
{{- end -}}
