# A three-node Forebay cluster in front of a file server, as deploy/chart renders it. First set the source URL, the
# clients and the image below, and create the secret:
#   kubectl create secret generic forebay --from-literal=token=$(head -c 24 /dev/urandom | base64) \
#     --from-literal=recovery=$(head -c 32 /dev/urandom | base64) --from-literal=admin=$(head -c 24 /dev/urandom | base64)
apiVersion: v1
kind: ConfigMap
metadata:
  name: forebay
data:
  forebay.toml: |
    # Clusters that write backups to the same volume need different names.
    cluster = "farm"
    join = "forebay-0.forebay-nodes:2051,forebay-1.forebay-nodes:2051,forebay-2.forebay-nodes:2051"
    bootstrap_expect = 3
    token_file = "/etc/forebay/secret/token"
    recovery_key_file = "/etc/forebay/secret/recovery"
    admin_token_file = "/etc/forebay/secret/admin"
    # The admin port stays on the loopback. For the live page: kubectl port-forward forebay-0 9049
    monitor = "[::]:9050"
    # What NFSv3 clients mount. They reclaim their locks after a restore only from a server of this name.
    mount_names = "forebay.default.svc.cluster.local"
    cache = "/var/lib/forebay/cache"
    ram_cache = "2GiB"
    # The Service is a load balancer, which a node cannot detect outside an AWS target group.
    balancer = "any"
    rebalance = "on"
    # Kubernetes scales in by SIGTERM, so a node that gets it must leave the cluster.
    persistent_disks = false

    [[export]]
    name = "/tools"
    source = "nfs://filer.example.com/vol/tools"
    # The clients, and ro or rw. A volume's client is the Kubernetes node.
    options = ["10.0.0.0/8", "rw"]
---
# DNS names for peers. They must resolve before the pods are ready, or the cluster could not bootstrap.
apiVersion: v1
kind: Service
metadata:
  name: forebay-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: forebay
  ports:
    - name: control
      port: 2051
    - name: chunks
      port: 2050
---
# The address that clients mount.
apiVersion: v1
kind: Service
metadata:
  name: forebay
spec:
  selector:
    app: forebay
  # A named target port leaves out other pods with the same label. UDP has none, because a client-side apply would
  # merge it into the entry for TCP.
  ports:
    - name: nfs
      port: 2049
      targetPort: nfs
    # NFSv3 clients query the port mapper first.
    - name: portmap-tcp
      port: 111
      targetPort: portmap-tcp
    # Remove this port for `type: LoadBalancer`, unless the load balancer can mix TCP and UDP.
    - name: portmap-udp
      port: 111
      protocol: UDP
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: forebay
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: forebay
    # Pods of a Deployment or a Job with the same label must not count as healthy nodes.
    matchExpressions:
      - key: statefulset.kubernetes.io/pod-name
        operator: Exists
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: forebay
spec:
  serviceName: forebay-nodes
  replicas: 3
  # The bootstrap needs all three pods at once.
  podManagementPolicy: Parallel
  # A node can be ready before it is in the ring, so a rolling update pauses after each pod.
  minReadySeconds: 10
  selector:
    matchLabels:
      app: forebay
  template:
    metadata:
      labels:
        app: forebay
        app.kubernetes.io/name: forebay
        app.kubernetes.io/instance: forebay
    spec:
      # A node first drains its clients, for up to 100 seconds.
      terminationGracePeriodSeconds: 130
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: forebay
      # A second spread constraint would make the scheduler ignore the first on hosts without a zone label.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app: forebay
      containers:
        - name: forebay
          image: registry.example.com/forebay:0.4.0
          args: [serve, --config, /etc/forebay.toml, "--zone=$(ZONE)"]
          env:
            # Kubernetes 1.35 and later copy this label from the host to the pod. Without it, the node has no zone.
            - name: ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
          ports:
            - containerPort: 2049
              name: nfs
            - containerPort: 111
              name: portmap-tcp
            - containerPort: 111
              name: portmap-udp
              protocol: UDP
            - containerPort: 9050
              name: monitor
          readinessProbe:
            httpGet:
              path: /healthz
              port: monitor
            periodSeconds: 2
            failureThreshold: 2
          resources:
            requests:
              cpu: "1"
              memory: 3Gi
            limits:
              memory: 4Gi
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # For port 111, and because file servers usually require a source port below 1024.
              add: [NET_BIND_SERVICE]
          volumeMounts:
            - name: data
              mountPath: /var/lib/forebay
            - name: settings
              mountPath: /etc/forebay.toml
              subPath: forebay.toml
            - name: secret
              mountPath: /etc/forebay/secret
              readOnly: true
            # Where commands under `kubectl exec` look for the admin token.
            - name: secret
              mountPath: /etc/forebay.admin
              subPath: admin
              readOnly: true
      volumes:
        - name: settings
          configMap:
            name: forebay
        - name: secret
          secret:
            secretName: forebay
            defaultMode: 0400
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # Use a storage class for local NVMe if there is one. Lost cache data is fetched again.
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 100Gi
