# The defaults give three brokers with TLS and login on every listener. docs/start/install.md has the procedures.

image:
  # Required. The chart of a release names that release's image. Otherwise build the Dockerfile, and push it to your registry.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# The prefix of every object's name, at most 43 characters. Empty: the release name, followed by "-mainstem" unless it
# contains that.
fullnameOverride: ""

# The cluster's DNS suffix, which is part of every advertised name.
clusterDomain: cluster.local

# Of the Services: [IPv6], [IPv4], or both with the primary one first. With IPv6, nodes listen on both families.
# Empty: nodes listen on IPv4 only. Kubernetes rejects a change of the primary family.
ipFamilies: []

# Keys of config/mainstem.toml for all nodes, such as `num.partitions: 6`. A change restarts the pods one by one.
# Keys that the chart sets itself are rejected.
config: {}

brokers:
  # Drain the last broker before you lower this.
  replicas: 3
  # How many of the first brokers are seeds, and so metadata voters.
  voters: 3
  # The pod label whose value is `broker.rack`. Kubernetes 1.35 and later copy this one from the pod's node.
  # A pod without the label has no rack.
  rackLabel: topology.kubernetes.io/zone
  # `RollingUpdate`, or `OnDelete`: a pod is updated only when you delete it. docs/tasks/routine.md has the procedure.
  updateStrategy: RollingUpdate
  # A broker whose pod is deleted keeps running until the others are online and in sync, for at most this long. 0: no wait.
  syncWaitSeconds: 300
  # After that, a voter keeps running for at most this long while the other voters are no majority.
  # The cluster autoscaler would wait only 600 s, so pods with a longer grace period are annotated as not safe to evict.
  majorityWaitSeconds: 86400
  # A rolling update pauses this long after each pod is ready. Kubernetes before 1.34 ignores it.
  minReadySeconds: 30
  # Kubernetes rejects changes to these after the installation: resize the claims themselves.
  persistence:
    size: 10Gi
    # Empty: the cluster's default class.
    storageClass: ""
  # One pod per Kubernetes node: `preferred` or `required`. `affinity.podAntiAffinity` replaces it.
  antiAffinity: preferred
  affinity: {}
  # Empty: spread over zones where possible.
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  # Add `limits: {memory: 1Gi}`, or more as docs/tasks/sizing.md says. A node derives its budget for traffic from that limit, and
  # without one from the whole machine. The key mainstem.memory.bytes sets the budget itself.
  # Without a CPU limit, a pod runs one worker thread for each core that it requests, and at least four.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # For clients. Kafka clients only bootstrap here, and then need to resolve the pods' names; see `external` otherwise.
  service:
    type: ClusterIP
    annotations: {}
    # For NodePort and LoadBalancer: `Local` keeps the clients' addresses. Empty: `Cluster`, which replaces them.
    externalTrafficPolicy: ""
    # For LoadBalancer: the implementation, such as service.k8s.aws/nlb. Empty: the cluster's default. Kubernetes
    # rejects a change while the Service has this type.
    loadBalancerClass: ""
    # For LoadBalancer: the networks that may connect, such as 192.0.2.0/24. Empty: all.
    loadBalancerSourceRanges: []
  # A Service for each pod, for Kafka clients outside Kubernetes, with TLS and login. The generated certificate gets the hosts.
  external:
    # `NodePort` or `LoadBalancer`, whose port is 9094. Empty: off.
    type: ""
    # The name or IP address at which clients reach a pod. {n} is the pod's ordinal, as in kafka-{n}.example.com.
    # With NodePort, all pods may have the same host.
    host: ""
    # In place of `host`: a name or an IP address for each pod, in order. A change restarts the pods.
    hosts: []
    # Required for NodePort: the port of pod 0. Each further pod has the next port.
    firstNodePort: 0
    # In these, {n} is the pod's ordinal and {host} its host.
    annotations: {}
    # As in `service`. With NodePort and `Local`, a pod's host must be the Kubernetes node that runs the pod.
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerSourceRanges: []

# Nodes that serve clients and store nothing. Their ids begin at 1000. The keys mean the same as those of brokers.
gateways:
  replicas: 0
  updateStrategy: RollingUpdate
  minReadySeconds: 5
  antiAffinity: preferred
  affinity: {}
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  # A gateway also derives its budget for traffic from `limits.memory`, and its workers from its CPU limit or request.
  resources:
    requests: {cpu: 500m, memory: 512Mi}
  service:
    type: ClusterIP
    annotations: {}
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerSourceRanges: []
  external:
    type: ""
    host: ""
    hosts: []
    firstNodePort: 0
    annotations: {}
    externalTrafficPolicy: ""
    loadBalancerClass: ""
    loadBalancerSourceRanges: []

# Each of the next three Secrets is generated unless you name one. Generated ones stay the same over upgrades, and are
# kept by `helm uninstall`. Tools that only run `helm template`, such as Argo CD, need existing ones.

# Authenticates nodes to each other. Key: `secret`, 16 to 1,024 bytes. While you change it, also `second-secret`.
cluster:
  existingSecret: ""

# The bootstrap super user. Keys: `username` and `password`.
admin:
  existingSecret: ""

# The certificate of all listeners. Keys: `tls.crt`, `tls.key` and `ca.crt`, as cert-manager writes them.
tls:
  existingSecret: ""
  # More names and addresses for the generated certificate, such as those of a load balancer.
  extraDnsNames: []
  extraIpAddresses: []
  # Another certificate for the MQTT listeners, such as a public one. Keys: `tls.crt` and `tls.key`.
  # The listeners are then named `devicestls` and `deviceswss`.
  mqttExistingSecret: ""

tiering:
  # s3://BUCKET/PREFIX switches tiered storage on.
  url: ""
  # Empty: the pod's AWS_REGION if nodes use a role, or else us-east-1.
  region: ""
  # For a store other than AWS.
  endpoint: ""
  # Keys: `access-key-id` and `secret-access-key`.
  existingSecret: ""
  # Or the chart creates that Secret from these. With neither, nodes use the service account's or instance's role.
  accessKeyId: ""
  secretAccessKey: ""

serviceAccount:
  annotations: {}

# Allows one broker, and one gateway, to be evicted at a time.
podDisruptionBudget:
  enabled: true

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Required: the login of a user with Describe on the metrics. Keys: `username` and `password`.
  existingSecret: ""
  interval: 15s
  labels: {}

# 5 s for Services to drop the pod, and 35 s for the node to stop. If you raise `mainstem.drain.ms`, keep this 30 s above it.
# Brokers get `brokers.syncWaitSeconds` and `brokers.majorityWaitSeconds` more.
terminationGracePeriodSeconds: 40

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise every start changes the owner of every segment file.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# More ports of the pods and of the clients' Services, for named listeners in `config`: [{name: legacy, port: 8884}].
extraPorts: []

# Added to every node, for example to mount the CA of client certificates.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
