# Adds HTTPS, with a certificate from Let's Encrypt. README.md explains the variables.
services:
  proxy:
    environment:
      TRAEFIK_ENTRYPOINTS_WEB_HTTP_REDIRECTIONS_ENTRYPOINT_TO: websecure
      TRAEFIK_ENTRYPOINTS_WEBSECURE_ADDRESS: ":443"
      TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_CASERVER: ${ACME_SERVER:?set it in .env}
      TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_HTTPCHALLENGE_ENTRYPOINT: web
      TRAEFIK_CERTIFICATESRESOLVERS_LETSENCRYPT_ACME_STORAGE: /certificates/acme.json
    ports:
      - {target: 443, published: 443, mode: host}
    volumes: ["certificates:/certificates"]
    deploy:
      placement:
        # Only the proxy that ordered a certificate can answer its challenge, so run just one.
        constraints: ["node.hostname == ${PROXY_NODE:?set it in .env}"]

  web:
    ports: !reset []  # port 8000 would bypass HTTPS
    deploy:
      labels:
        traefik.http.routers.web.rule: Host(`${DOMAIN:?set it in .env}`)
        traefik.http.routers.web.entrypoints: websecure
        traefik.http.routers.web.tls.certresolver: letsencrypt

volumes:
  certificates:
