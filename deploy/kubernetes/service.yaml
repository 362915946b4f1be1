# Gives each node a name. Nodes must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: tiercluster
  labels: {app: tiercluster}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: tiercluster}
  ports:
    - {name: cache, port: 7701}
    - {name: direct, port: 7601}
    - {name: raft, port: 7801}
    - {name: http, port: 7901}
