# docs/kubernetes.md explains these values, and values.schema.json has their ranges.

# The image that docs/install.md builds, with its shell. Push it to a registry of yours.
image: herald
imagePullPolicy: IfNotPresent
imagePullSecrets: []

datacenter: dc1
# Encrypts gossip and RPC, and admits only agents that have a join secret.
secure: true
# Denies every request without a token.
acl: true
# A Secret with the keys of templates/secret.yaml, instead of a generated one. Tools that only render the chart,
# such as Argo CD, need this.
existingSecret: ""

server:
  replicas: 3
  storage: 1Gi
  storageClass: ""
  # Further settings of the servers.
  config: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  # Puts each server on a node of its own.
  antiAffinity: true

dns:
  # CoreDNS needs the addresses of the two DNS Services, so fixed ones are convenient.
  clusterIP: ""
  fallbackClusterIP: ""

sync:
  enabled: false
  # The name of this Kubernetes cluster. No two clusters that sync to one datacenter may have the same.
  cluster: ""
  # Syncs Services without the annotation too.
  all: false
  replicas: 2
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  # Creates a PodMonitor and a PrometheusRule, which need the Prometheus operator.
  prometheusRule: false
