# kubectl apply -k deploy/kubernetes    docs/operate/deployment.md says what comes before
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, statefulset.yaml, disruption.yaml]
images:
  - name: tiercluster
    newName: registry.example.com/tiercluster
    newTag: "0.4.0"
secretGenerator:  # new credentials get a new name, which triggers a rolling restart
  - name: tiercluster-credentials
    files: [credentials.tgz]
