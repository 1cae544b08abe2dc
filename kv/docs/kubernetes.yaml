# Three nodes of hardlog-kv. See "Containers" in operations.md.
apiVersion: v1
kind: ConfigMap
metadata: { name: hardlog-kv }
data:
  # One entry for each pod, in the order of the pods.
  HARDLOG_KV_PEERS: "1=hardlog-kv-0.hardlog-kv:7001@17001,2=hardlog-kv-1.hardlog-kv:7001@17001,3=hardlog-kv-2.hardlog-kv:7001@17001"
  HARDLOG_KV_CLUSTER: "2a"
  HARDLOG_KV_DIR: "/data/log"
  HARDLOG_KV_LISTEN: "0.0.0.0:7001"
  HARDLOG_KV_RAFT_LISTEN: "0.0.0.0:17001"
  HARDLOG_KV_HTTP: "0.0.0.0:8001"
  HARDLOG_KV_INSECURE: "true"
---
apiVersion: v1
kind: Service
metadata: { name: hardlog-kv }
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes must reach each other to become ready
  selector: { app: hardlog-kv }
  ports: [{ name: client, port: 7001 }, { name: raft, port: 17001 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: hardlog-kv }
spec:
  serviceName: hardlog-kv
  replicas: 3
  podManagementPolicy: Parallel  # no pod is ready until a majority runs
  selector: { matchLabels: { app: hardlog-kv } }
  template:
    metadata: { labels: { app: hardlog-kv } }
    spec:
      securityContext: { runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000 }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: hardlog-kv } }
      containers:
        - name: hardlog-kv
          image: IMAGE
          workingDir: /data
          envFrom: [{ configMapRef: { name: hardlog-kv } }]
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: HARDLOG_KV_PASSWORD
              valueFrom: { secretKeyRef: { name: hardlog-kv, key: password } }
          command:
            - sh
            - -ec
            - |
              trap 'exit 0' TERM
              entry=$(echo "$HARDLOG_KV_PEERS" | cut -d, -f$((${POD##*-} + 1)))
              has_log() { ls "$HARDLOG_KV_DIR"/*.wal >/dev/null 2>&1; }
              has_log || echo "the volume has no log: waiting for the file create or join"
              until has_log || [ -e create ] || [ -e join ]; do sleep 1; done
              flags=
              if [ -e create ]; then rm -f create joined; flags=--create; fi
              if [ -e join ]; then mv join joined; flags=--create; fi
              # Repeated, because a first start can be interrupted before the log records it.
              if [ -e joined ]; then flags="$flags --join"; fi
              exec hardlog-kv serve --id "${entry%%=*}" $flags
          startupProbe:  # allows an hour for that wait, and for opening the log
            httpGet: { path: /livez, port: 8001 }
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet: { path: /livez, port: 8001 }
          readinessProbe:
            httpGet: { path: /readyz, port: 8001 }
            periodSeconds: 2
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: hardlog-kv }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: hardlog-kv } }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: hardlog-kv }
spec:
  podSelector: { matchLabels: { app: hardlog-kv } }
  ingress:
    - ports: [{ port: 7001 }, { port: 8001 }]
    - ports: [{ port: 17001 }]
      from: [{ podSelector: { matchLabels: { app: hardlog-kv } } }]
