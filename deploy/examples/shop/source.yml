# Adds what "docker stack deploy" cannot do to stack.yml: build the application from its source,
# and migrate the database before a new release starts.
services:
  proxy:
    restart: always

  web:
    build: web
    restart: always
    environment: {MIGRATE_ON_CONNECT: "false"}
    depends_on:
      migrate: {condition: service_completed_successfully}

  migrate:
    image: ${WEB_IMAGE:-shop-web}  # the one that is built for web
    command: [python3, shop.py]
    environment: {PGHOST: db, PGUSER: shop, PGDATABASE: shop}
    secrets: [db_password]
    networks: [back]
    depends_on:
      db: {condition: service_healthy}

  db:
    restart: always
    deploy:
      labels:
        overswarm.allow: 5432 from web, backup, migrate
