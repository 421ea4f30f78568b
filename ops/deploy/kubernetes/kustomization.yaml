# Run `kubectl apply -k ops/deploy/kubernetes`, then create the token secrets: docs/deploy.md#kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: evoring
resources: [namespace.yaml, coordinators.yaml, workers.yaml]
# Point these at the registry that holds the images from `make images`.
images:
  - {name: evoring-coordinator, newName: evoring-coordinator, newTag: latest}
  - {name: evoring-worker, newName: evoring-worker, newTag: latest}
