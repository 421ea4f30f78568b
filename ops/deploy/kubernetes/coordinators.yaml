# Headless service. It includes coordinators that are not ready yet, because peers find each other by DNS name.
apiVersion: v1
kind: Service
metadata: {name: evoring-coordinators}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: evoring-coordinator}
  ports:
    - {name: quic, port: 7400, protocol: UDP}
    - {name: http, port: 9464, protocol: TCP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: evoring-coordinator}
spec:
  serviceName: evoring-coordinators
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: evoring-coordinator}}
  template:
    metadata: {labels: {app: evoring-coordinator}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
      terminationGracePeriodSeconds: 30
      containers:
        - name: coordinator
          image: evoring-coordinator
          # Pod 0 bootstraps the cluster; the others join once their token secret exists.
          command: [sh, -c]
          args:
            - |
              set -- --no-worker --name "$HOSTNAME" --address "$HOSTNAME.evoring-coordinators" --http 0.0.0.0:9464 --logs
              case $HOSTNAME in
              *-0) exec evoring init "$@" --tokens /data/tokens ;;
              *) exec evoring join evoring-coordinator-0.evoring-coordinators --coordinator --token /token/token "$@" ;;
              esac
          ports:
            - {name: quic, containerPort: 7400, protocol: UDP}
            - {name: http, containerPort: 9464, protocol: TCP}
          readinessProbe: {httpGet: {path: /readyz, port: http}}
          livenessProbe: {httpGet: {path: /healthz, port: http}, initialDelaySeconds: 300}
          resources: {requests: {cpu: 500m, memory: 512Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: token, secret: {secretName: evoring-coordinator, optional: true}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
