# A proxy, a web application, its database and nightly dumps. README.md explains how to deploy it.
services:
  proxy:
    image: traefik:v3.7
    environment:  # unlike a command, other files can add to it
      TRAEFIK_PROVIDERS_SWARM_EXPOSEDBYDEFAULT: "false"
      TRAEFIK_PROVIDERS_SWARM_REFRESHSECONDS: "5"
      TRAEFIK_ENTRYPOINTS_WEB_ADDRESS: ":80"
      TRAEFIK_GLOBAL_CHECKNEWVERSION: "false"
    ports:
      - {target: 80, published: 80, mode: host}
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
    networks: [front]
    deploy:
      mode: global
      placement:
        constraints: [node.role == manager]

  web:
    image: ${WEB_IMAGE:-shop-web}
    environment:
      PGHOST: db
      PGUSER: shop
      PGDATABASE: shop
      MIGRATE_ON_CONNECT: "true"  # docker stack deploy cannot run a job first
    secrets: [db_password]
    ports: ["8000:8000"]  # on every node, without the proxy
    networks: [front, back]
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:8000/health"]
      interval: 5s
      start_period: 30s
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback}
      rollback_config: {order: start-first}
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: PathPrefix(`/`)
        traefik.http.services.web.loadbalancer.server.port: "8000"
        traefik.swarm.network: shop_front
        # Use the virtual address: Traefik's own list of tasks lags behind during an update.
        traefik.swarm.lbswarm: "true"

  db:
    image: postgres:17-alpine
    command: [postgres, -c, config_file=/etc/postgresql.conf]
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    configs:
      - {source: postgresql, target: /etc/postgresql.conf}
    volumes: ["data:/var/lib/postgresql/data"]
    networks: [back]
    healthcheck:
      test: [CMD, pg_isready, --host=127.0.0.1, --username=shop]
      interval: 5s
      start_period: 5m  # recovery after a crash can take this long
    stop_grace_period: 1m
    deploy:
      labels:
        overswarm.sticky: "true"  # stays on the node that has its volume
        overswarm.allow: 5432 from web, backup

  backup:
    image: postgres:17-alpine
    command:
      - sh
      - -ec
      - |
        dump=/dumps/$$(date +%Y%m%dT%H%M%S)-$$TASK
        PGPASSWORD=$$(cat /run/secrets/db_password) pg_dump --format=custom --file=$$dump.partial
        mv $$dump.partial $$dump.dump
        sync /dumps
        find /dumps -type f -mtime +14 -exec rm {} +
    environment:
      PGHOST: db
      PGUSER: shop
      PGCONNECT_TIMEOUT: "10"
      TASK: "{{.Task.ID}}"
    secrets: [db_password]
    volumes: ["dumps:/dumps"]
    networks: [back]
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, delay: 10s, max_attempts: 3}
      labels:
        overswarm.schedule: "30 2 * * *"
        overswarm.schedule.timeout: 1h
        overswarm.sticky: "true"  # keeps the dumps on one node

networks:
  front:
  back:
    labels: {overswarm.policy: enforce}  # refuses all that overswarm.allow does not list

volumes:
  data:
  dumps:

secrets:
  db_password: {external: true, name: shop_db_password}

configs:
  postgresql:
    file: ./postgresql.conf
    labels: {overswarm.updatable: "true"}  # edit the file and deploy again
