apiVersion: apps/v1
kind: Deployment
metadata: {name: evoring-worker}
spec:
  replicas: 2
  selector: {matchLabels: {app: evoring-worker}}
  template:
    metadata: {labels: {app: evoring-worker}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
      terminationGracePeriodSeconds: 60
      containers:
        - name: worker
          image: evoring-worker
          args: [join, evoring-coordinator-0.evoring-coordinators, --token, /token/token, --slots, "4", --http, "0.0.0.0:9464", --logs]
          ports: [{name: http, containerPort: 9464, protocol: TCP}]
          readinessProbe: {httpGet: {path: /readyz, port: http}}
          # One core per slot.
          resources: {requests: {cpu: "4", memory: 8Gi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: token, mountPath: /token, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: data, emptyDir: {}}
        # Pods do not start until this secret exists.
        - {name: token, secret: {secretName: evoring-worker}}
        - {name: tmp, emptyDir: {}}
        # Shared memory for all-reduce between ranks in the same pod.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
