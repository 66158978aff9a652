# An etcd cluster of three members on three nodes. docs/services/databases.md explains it.
#
#     docker stack deploy -c stack.yml kv
#
# Clients join the network kv_cluster and connect to http://etcd:2379. There is no authentication,
# so no port is published.
version: "3.8"

services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.21
    command: [etcd]
    environment:
      ETCD_NAME: "etcd{{.Task.Slot}}"
      ETCD_DATA_DIR: /data/etcd
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      # etcd.1 resolves to the first replica, whatever its address is.
      ETCD_INITIAL_ADVERTISE_PEER_URLS: "http://etcd.{{.Task.Slot}}:2380"
      ETCD_ADVERTISE_CLIENT_URLS: "http://etcd.{{.Task.Slot}}:2379"
      ETCD_INITIAL_CLUSTER: "etcd1=http://etcd.1:2380,etcd2=http://etcd.2:2380,\
        etcd3=http://etcd.3:2380"
    volumes: ["data:/data"]
    networks: [cluster]
    healthcheck:
      # This passes once the member has joined. "endpoint health" would also fail whenever the
      # quorum is lost, and so restart the members that still work.
      test: [CMD, etcdctl, --dial-timeout=10s, --command-timeout=10s, endpoint, status]
      interval: 5s
      retries: 6
      start_period: 10m
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      update_config: {parallelism: 1, order: stop-first}
      labels:
        overswarm.sticky: "true"  # each member stays on the node that has its volume
        overswarm.discovery: early  # members must find each other before they can be healthy

networks:
  cluster: {attachable: true}

volumes:
  data: {name: "{{.Service.Name}}-{{.Task.Slot}}"}
