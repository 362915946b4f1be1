# Three voters. Their number does not change with `kubectl scale`: TIERCLUSTER_PEERS names them.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tiercluster
  labels: {app: tiercluster}
spec:
  serviceName: tiercluster
  replicas: 3
  podManagementPolicy: Parallel  # a node is ready only when a majority runs
  minReadySeconds: 5
  selector:
    matchLabels: {app: tiercluster}
  template:
    metadata:
      labels: {app: tiercluster}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7901"
    spec:
      # No preStop hook: SIGTERM is a clean stop, which lasts until others have what this node had.
      terminationGracePeriodSeconds: 900
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Preferences, so that the pods also run where there are few zones or machines, or no labels.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: tiercluster}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: tiercluster}
      initContainers:
        - name: credentials  # each node gets its own secret key, not those of the others
          image: tiercluster
          command:
            - python3
            - -c
            - |
              import os, pathlib, tarfile
              tarfile.open("/archive/credentials.tgz").extractall("/credentials")
              for file in pathlib.Path("/credentials/nodes").rglob("*.key_secret"):
                  if file.stem != os.environ["TIERCLUSTER_ID"]:
                      file.unlink()
          env:
            - name: TIERCLUSTER_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: archive, mountPath: /archive, readOnly: true}
            - {name: credentials, mountPath: /credentials}
      containers:
        - name: node
          image: tiercluster
          env:
            - name: TIERCLUSTER_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: TIERCLUSTER_HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: TIERCLUSTER_ZONE  # Kubernetes 1.35 copies this label from the machine; else empty
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - {name: TIERCLUSTER_LISTEN, value: "0.0.0.0:7701"}
            # Not its name: after a restart, DNS caches give out the old address for up to 30 s.
            - {name: TIERCLUSTER_ADVERTISE, value: "$(POD_IP):7701"}
            - {name: TIERCLUSTER_DIRECT, value: "0.0.0.0:7601"}
            - {name: TIERCLUSTER_HTTP, value: "0.0.0.0:7901"}
            - name: TIERCLUSTER_PEERS
              value: "tiercluster-0=tiercluster-0.tiercluster:7801,\
                tiercluster-1=tiercluster-1.tiercluster:7801,\
                tiercluster-2=tiercluster-2.tiercluster:7801"
            # A container that exits is started again, which would undo `tiercluster stop`.
            - {name: TIERCLUSTER_STAY_AFTER_STOP, value: "true"}
            - {name: TIERCLUSTER_DATA, value: /data}
            - {name: TIERCLUSTER_CREDENTIALS, value: /credentials}
            - {name: TIERCLUSTER_HOT_SIZE, value: 256MiB}
            - {name: TIERCLUSTER_WARM_SIZE, value: 256MiB}
            - {name: TIERCLUSTER_COLD_SIZE, value: 15GiB}
          ports:
            - {name: cache, containerPort: 7701}
            - {name: direct, containerPort: 7601}
            - {name: raft, containerPort: 7801}
            - {name: http, containerPort: 7901}
          # Fails only if the node's workers hang, not without a quorum: a restart would not help.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          securityContext: *confined
          resources:  # at least 250 MiB + 1.15 x (hot + warm); the node uses the rest for buffers
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: credentials, mountPath: /credentials, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: archive
          secret: {secretName: tiercluster-credentials, defaultMode: 0440}
        - name: credentials
          emptyDir: {medium: Memory, sizeLimit: 4Mi}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
