# Three secured nodes of one cluster on Kubernetes, from the image that the Dockerfile of this repository makes:
#
#   mainstem init secured --host mainstem --host mainstem-0.mainstem-nodes \
#     --host mainstem-1.mainstem-nodes --host mainstem-2.mainstem-nodes
#   kubectl create secret generic mainstem-cluster --from-literal=secret=$(openssl rand -hex 32)
#   kubectl create secret generic mainstem-files --from-file=secured/mainstem.toml \
#     --from-file=secured/ca.pem --from-file=secured/node.pem --from-file=secured/admin.password
#   kubectl apply -f examples/cluster/statefulset.yaml
#
# Clients in the same namespace bootstrap from `mainstem:9092` (Kafka over SASL_SSL) and `mainstem:8883` (MQTT over
# TLS), and trust secured/ca.pem. The CA's key stays outside of Kubernetes.

# Gives each pod the name mainstem-N.mainstem-nodes by which nodes, and Kafka clients, reach it.
apiVersion: v1
kind: Service
metadata:
  name: mainstem-nodes
  labels: {app: mainstem}
spec:
  clusterIP: None
  # The first nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: mainstem}
  ports:
    - {name: cluster, port: 9301}
    - {name: kafka, port: 9092}
    - {name: mqtt, port: 8883}
---
# Any node that is ready, for a client's first connection; MQTT clients may stay with it.
apiVersion: v1
kind: Service
metadata:
  name: mainstem
  labels: {app: mainstem}
spec:
  selector: {app: mainstem}
  ports:
    - {name: kafka, port: 9092}
    - {name: mqtt, port: 8883}
    - {name: mqtt-wss, port: 8084}
---
# One node at a time may be taken away for maintenance: two of three still have the majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mainstem
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: mainstem}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mainstem
spec:
  serviceName: mainstem-nodes
  replicas: 3
  # The first start makes the cluster out of all three: they must be started together.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: mainstem}
  template:
    metadata:
      labels: {app: mainstem}
    spec:
      # Longer than a node takes to hand over what it leads (`mainstem.drain.ms`).
      terminationGracePeriodSeconds: 35
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: mainstem}
      containers:
        - name: mainstem
          image: mainstem
          imagePullPolicy: IfNotPresent
          # Node ids are those of the pods (mainstem-0 is node 0); the listeners are in mainstem.toml.
          command: ["/bin/sh", "-c"]
          args:
            - >-
              exec mainstem serve --config /secrets/mainstem.toml --data-dir /data
              --node-id "${POD_NAME##*-}"
              --cluster-listen 0.0.0.0:9301
              --cluster-seeds mainstem-0.mainstem-nodes:9301,mainstem-1.mainstem-nodes:9301,mainstem-2.mainstem-nodes:9301
              --set "cluster.advertise=$POD_NAME.mainstem-nodes:9301"
              --kafka-advertise "$POD_NAME.mainstem-nodes:9092"
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MAINSTEM_CLUSTER_SECRET
              valueFrom: {secretKeyRef: {name: mainstem-cluster, key: secret}}
            # mainstem.toml names these files by their paths on the machine where `mainstem init` ran.
            - {name: MAINSTEM_SSL_KEYSTORE_LOCATION, value: /secrets/node.pem}
            - {name: MAINSTEM_SSL_TRUSTSTORE_LOCATION, value: /secrets/ca.pem}
            - {name: MAINSTEM_BOOTSTRAP_PASSWORD_FILE, value: /secrets/admin.password}
          ports:
            - {name: cluster, containerPort: 9301}
            - {name: kafka, containerPort: 9092}
            - {name: mqtt, containerPort: 8883}
            - {name: mqtt-wss, containerPort: 8084}
            - {name: admin, containerPort: 9404}
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: HTTPS}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: HTTPS}
            initialDelaySeconds: 30
            periodSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - {name: data, mountPath: /data}
            # A renewed certificate in the Secret is used without a restart.
            - {name: files, mountPath: /secrets, readOnly: true}
      volumes:
        - name: files
          secret: {secretName: mainstem-files, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
