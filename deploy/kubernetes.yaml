# One device in Kubernetes. No cluster has run this file; docs/training/containers.md explains it.
#
#   kubectl create secret generic murmuration --from-literal ticket=TICKET
#   kubectl apply -f kubernetes.yaml
#
# Replace the image by the one in your registry. The default image reads CSV and Parquet; other data need its EXTRAS.
# The claim `murmuration-data` must exist, and contain the file that JOIN names. JOIN has the options of `join`.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: murmuration}
spec:
  serviceName: murmuration
  replicas: 1
  selector:
    matchLabels: {app: murmuration}
  template:
    metadata:
      labels: {app: murmuration}
    spec:
      terminationGracePeriodSeconds: 900 # the daemon saves its model first
      securityContext: {runAsUser: 1000, runAsNonRoot: true, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: device
          image: murmuration
          workingDir: /var/lib/murmuration
          command: [sh, -ec]
          args:
            - |
              if [ ! -e is-ready ]; then
                printenv TICKET | murmuration join - device --no-run --listen /ip4/0.0.0.0/tcp/4001 $JOIN
                sed -i 's/^#metrics = .*/metrics = "0.0.0.0:9465"/' device/peer.toml
                touch is-ready
              fi
              chmod -R go-rwx device # Kubernetes may have opened the key to the volume's group
              exec murmuration run device
          env:
            - {name: JOIN, value: --data /data/patients.csv}
            - name: TICKET
              valueFrom:
                secretKeyRef: {name: murmuration, key: ticket, optional: true} # only the first start needs it
          ports:
            - {name: swarm, containerPort: 4001}
            - {name: metrics, containerPort: 9465}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: device, mountPath: /var/lib/murmuration}
            - {name: data, mountPath: /data, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: murmuration-data, readOnly: true}}
        - {name: tmp, emptyDir: {}}
        - {name: shared-memory, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata: {name: device} # the key, the settings and the models
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: v1
kind: Service
metadata: {name: murmuration}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a device that cannot train still serves its neighbours
  selector: {app: murmuration}
  ports:
    - {name: swarm, port: 4001}
