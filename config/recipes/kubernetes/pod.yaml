# /etc/kubernetes/manifests/chinthe.yaml, the same on each machine of the control plane.
apiVersion: v1
kind: Pod
metadata:
  name: chinthe
  namespace: kube-system
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  # Open connections have 30 s to end.
  terminationGracePeriodSeconds: 45
  containers:
    - name: chinthe
      image: localhost/chinthe:0.9.0
      imagePullPolicy: Never
      securityContext:
        capabilities:
          add: [NET_ADMIN, NET_RAW]
      livenessProbe:
        httpGet: { host: 127.0.0.1, port: 7781, path: /livez }
        timeoutSeconds: 5
      volumeMounts:
        - { name: config, mountPath: /etc/chinthe, readOnly: true }
        # The socket for `chinthe status` on the machine.
        - { name: socket, mountPath: /run/chinthe }
        - { name: state, mountPath: /var/lib/chinthe }
  volumes:
    - name: config
      hostPath: { path: /etc/chinthe, type: Directory }
    - name: socket
      hostPath: { path: /run/chinthe, type: DirectoryOrCreate }
    - name: state
      hostPath: { path: /var/lib/chinthe, type: DirectoryOrCreate }
