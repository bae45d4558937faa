# For a cluster of up to 4,000 nodes in a mesh of up to 33,000: docs/reference/limits.md#sizing
# Also set cluster.podCIDR to a /12 that no other cluster has: the default holds 256 nodes.
server:
  replicas: 3
  resources: {requests: {cpu: "2", memory: 3Gi}}

controller:
  resources: {requests: {cpu: 500m, memory: 1Gi}}

node:
  config: |
    map_scale = 2
  resources: {requests: {cpu: 100m, memory: 384Mi}}
