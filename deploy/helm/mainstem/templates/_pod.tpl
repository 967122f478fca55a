{{/* Parts of a pod. Each takes `root`, `role`, and the `values` of that role. */}}

{{- define "mainstem.placement" -}}
{{- $selector := dict "matchLabels" (include "mainstem.selector" . | fromYaml) -}}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector -}}
{{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) -}}
{{- if eq .values.antiAffinity "required" -}}
{{- $apart = dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term) -}}
{{- end -}}
{{- $zones := dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $selector -}}
affinity: {{ set (deepCopy .values.affinity) "podAntiAffinity" (.values.affinity.podAntiAffinity | default $apart) | toJson }}
topologySpreadConstraints: {{ .values.topologySpreadConstraints | default (list $zones) | toJson }}
{{- range $key, $value := pick .values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The seconds that a pod waits for the others. `helm upgrade --reuse-values` may lack the value. */}}
{{- define "mainstem.syncWait" -}}
{{- if eq .role "gateway" -}}
0
{{- else if hasKey .values "syncWaitSeconds" -}}
{{ int .values.syncWaitSeconds }}
{{- else -}}
300
{{- end -}}
{{- end -}}

{{/* The further seconds that a voter waits while the others are no majority. */}}
{{- define "mainstem.majorityWait" -}}
{{- if eq (include "mainstem.syncWait" . | int) 0 -}}
0
{{- else if hasKey .values "majorityWaitSeconds" -}}
{{ int .values.majorityWaitSeconds }}
{{- else -}}
86400
{{- end -}}
{{- end -}}

{{/* A node that does not answer ends the wait, and so does `helm uninstall`, after which DNS lacks the pods' domain. */}}
{{- define "mainstem.preStop" -}}
cluster_wait() { mainstem cluster wait --config /etc/mainstem/mainstem.toml "$@"; }
is_uninstalled() {
  getent hosts kubernetes.default.svc.{{ .root.Values.clusterDomain }} >/dev/null && ! getent hosts {{ include "mainstem.podDomain" . }} >/dev/null
}
cluster_wait --timeout {{ include "mainstem.syncWait" . }} & sleep 5
wait $! && exit
end=$(($(date +%s) + {{ include "mainstem.majorityWait" . }}))
while [ "$(date +%s)" -lt "$end" ] && ! is_uninstalled; do
  cluster_wait --majority --timeout 5 2>&1 | grep -q "should not stop yet" || break
done
exit 1
{{- end -}}

{{- define "mainstem.container" -}}
{{- $all := .root.Values -}}
{{- $repository := required "image.repository is required: build the Dockerfile, and push it to your registry" $all.image.repository -}}
name: mainstem
image: {{ printf "%s:%s" $repository ($all.image.tag | default .root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $all.image.pullPolicy }}
# A node's id comes from its pod's ordinal.
command: [/bin/sh, -c]
args:
  - exec mainstem serve --config /etc/mainstem/mainstem.toml --node-id "{{ if eq .role "gateway" }}$((1000 + ${POD_NAME##*-})){{ else }}${POD_NAME##*-}{{ end }}"{{ include "mainstem.externalFlags" . }}
env:
  {{- include "mainstem.environment" . | nindent 2 }}
ports:
  - {name: cluster, containerPort: 9301}
  - {name: kafka, containerPort: 9092}
  - {name: mqtts, containerPort: 8883}
  - {name: mqtt-wss, containerPort: 8084}
  - {name: admin, containerPort: 9404}
  {{- if include "mainstem.external" . | fromJson }}
  - {name: kafka-external, containerPort: 9094}
  {{- end }}
  {{- range $all.extraPorts }}
  - {name: {{ quote .name }}, containerPort: {{ int .port }}}
  {{- end }}
readinessProbe:
  httpGet: {path: /readyz, port: admin, scheme: HTTPS}
  periodSeconds: 2
  timeoutSeconds: 2
# It answers while the node recovers its log or waits for a quorum, so there is no startup probe.
livenessProbe:
  httpGet: {path: /healthz, port: admin, scheme: HTTPS}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
# Services send new connections to a pod for a moment after its deletion.
lifecycle:
  preStop:
    {{- if include "mainstem.syncWait" . | int }}
    # If the wait fails, Kubernetes records the event FailedPreStopHook, and stops the node.
    exec:
      command:
        - /bin/sh
        - -c
        - {{ include "mainstem.preStop" . | toJson }}
    {{- else }}
    exec: {command: [sleep, "5"]}
    {{- end }}
resources: {{ toJson .values.resources }}
securityContext: {{ toJson $all.securityContext }}
volumeMounts:
  - {name: data, mountPath: /data}
  # With subPath a file stays as the node has read it. The hook could not use a later version's keys, or a new password.
  - {name: config, mountPath: /etc/mainstem/mainstem.toml, subPath: mainstem.toml, readOnly: true}
  - {name: admin, mountPath: /secrets/admin/password, subPath: password, readOnly: true}
  - {name: tls, mountPath: /secrets/tls, readOnly: true}
  {{- if $all.tls.mqttExistingSecret }}
  - {name: mqtt-tls, mountPath: /secrets/mqtt-tls, readOnly: true}
  {{- end }}
  {{- range $all.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/*
The number of workers: the requested cores, rounded up, and at least four. A node would otherwise count all cores of its host.
Empty with a CPU limit, which the node finds by itself, or if `extraEnv` sets the number.
*/}}
{{- define "mainstem.workers" -}}
{{- $resources := .values.resources | default dict -}}
{{- $isDecided := ($resources.limits | default dict).cpu -}}
{{- range .root.Values.extraEnv -}}
{{- $isDecided = or $isDecided (eq .name "TOKIO_WORKER_THREADS") -}}
{{- end -}}
{{- if not $isDecided -}}
{{- $request := ($resources.requests | default dict).cpu | default 0 | toString -}}
{{- $cores := divf (trimSuffix "m" $request) (ternary 1000 1 (hasSuffix "m" $request)) -}}
{{ $cores | ceil | int | max 4 }}
{{- end -}}
{{- end -}}

{{/* Variables, unlike flags, also reach the commands of `kubectl exec`. */}}
{{- define "mainstem.environment" -}}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: MAINSTEM_KAFKA_ADVERTISE
  value: $(POD_NAME).{{ include "mainstem.podDomain" . }}:9092
- name: MAINSTEM_CLUSTER_ADVERTISE
  value: $(POD_NAME).{{ include "mainstem.podDomain" . }}:9301
{{- with include "mainstem.workers" . }}
- name: TOKIO_WORKER_THREADS
  value: {{ quote . }}
{{- end }}
{{- if eq .role "gateway" }}
- name: MAINSTEM_PROCESS_ROLES
  value: gateway
{{- else if .values.rackLabel }}
- name: MAINSTEM_BROKER_RACK
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ .values.rackLabel }}']"}}
{{- end }}
{{- $secrets := list (list "CLUSTER_SECRET" "cluster" "secret") (list "BOOTSTRAP_USER" "admin" "username") }}
{{- if or .root.Values.tiering.existingSecret .root.Values.tiering.accessKeyId }}
{{- $secrets = append $secrets (list "TIER_S3_ACCESS_KEY_ID" "tiering" "access-key-id") }}
{{- $secrets = append $secrets (list "TIER_S3_SECRET_ACCESS_KEY" "tiering" "secret-access-key") }}
{{- end }}
{{- range $secrets }}
- name: MAINSTEM_{{ index . 0 }}
  valueFrom:
    secretKeyRef: {name: {{ include "mainstem.secret" (dict "root" $.root "section" (index . 1)) | quote }}, key: {{ index . 2 }}}
{{- end }}
- name: MAINSTEM_CLUSTER_SECOND_SECRET
  valueFrom:
    secretKeyRef: {name: {{ include "mainstem.secret" (dict "root" $.root "section" "cluster") | quote }}, key: second-secret, optional: true}
{{- range .root.Values.extraEnv }}
- {{ toJson . }}
{{- end }}
{{- end -}}
