# For scenarios with @compose, which compare "swarm deploy" with Compose on one engine. The project is in ./compose.yaml.

# up: deploy the project, and wait until it runs.
up() {
  if [[ $REFERENCE ]]; then docker-compose up --detach --wait --remove-orphans; else swarm deploy --prune; fi
}

# within SERVICE COMMAND...: run a command in one of a service's containers.
within() {
  if [[ $REFERENCE ]]; then docker-compose exec -T "$@"
  else swarm service exec "$(sed -n 's/^name: //p' compose.yaml)_$1" "${@:2}"; fi </dev/null
}
