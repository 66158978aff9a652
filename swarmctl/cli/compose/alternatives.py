"""What to use in place of the commands and flags of Compose that cannot apply to a swarm."""

from __future__ import annotations

from typing import Final

_OF_COMPOSE: Final = "it needs no swarm, so use 'docker compose {name}'"
_IN_FILE: Final = "set it in the Compose file, and run 'swarm compose up'"
_GRACE_PERIOD: Final = "set stop_grace_period in the file, or limit the wait with --wait-timeout"
_DEPLOY_FIRST: Final = "a one-off task has the deployed image, so run 'swarm compose up' first"

_COMMANDS: Final = {
    "bridge config convert publish push version": _OF_COMPOSE,
    "build": "'swarm compose up' builds; to only build, use 'docker compose build' with an engine",
    "attach": "use 'swarm compose logs -f' or 'swarm compose exec'",
    "commit export": "use 'docker {name}' on the node that 'swarm compose ps' shows",
    "cp": "use 'swarm compose exec -T SERVICE tar ...', or 'docker cp' on the task's node",
    "create": "use 'swarm compose up', or 'swarm compose up --dry-run' for its plan",
    "events": "use 'docker events' on a manager",
    "images": "use 'swarm service ls' or 'swarm image ls'",
    "kill pause": "use 'swarm compose stop'",
    "unpause": "use 'swarm compose start'",
    "port": "use 'swarm compose ps', which lists the ports",
    "pull": "use 'swarm compose up --pull always'",
    "rm": "use 'swarm compose down', or 'swarm service rm PROJECT_SERVICE'",
    "scale": "use 'swarm service scale PROJECT_SERVICE=NUMBER', or deploy.replicas in the file",
    "top": "use 'swarm compose stats', or 'swarm compose exec SERVICE ps'",
    "volumes": "use 'swarm service homes', and 'docker volume ls' on the nodes that it shows",
    "wait": "use 'swarm compose up', which waits for jobs, or 'swarm compose run'",
    "watch": "run 'swarm compose up' after each change",
}

_FLAGS: Final = {
    "compose": {
        "--all-resources": "omit it; only the resources that services use are created",
        "--compatibility": "omit it; the deploy section always applies",
        "--dry-run": "put it after 'up' or 'rollback'",
        "--parallel": "set COMPOSE_PARALLEL_LIMIT for builds, and update_config for tasks",
        "--progress": "set COMPOSE_PROGRESS for builds",
    },
    "up": {
        "--abort-on-container-exit --abort-on-container-failure --exit-code-from": (
            "use 'swarm compose run SERVICE', which returns the command's exit status"
        ),
        "--attach --attach-dependencies --no-attach --no-log-prefix --timestamps --menu": (
            "it does not attach, so use 'swarm compose logs -f' afterwards"
        ),
        "--always-recreate-deps --force-recreate": "use 'swarm service update --force' afterwards",
        "--no-color --quiet-build --quiet-pull": "set COMPOSE_PROGRESS to plain or quiet",
        "--no-deps": "omit it; services that have not changed keep running",
        "--no-recreate": "use 'swarm compose start', which changes no spec",
        "--no-start": "use --dry-run for the plan, or 'swarm compose stop' afterwards",
        "-V --renew-anon-volumes": "use 'swarm compose down -v' first, which removes all volumes",
        "--scale": "set deploy.replicas in the file, or use 'swarm service scale'",
        "-t --timeout": _GRACE_PERIOD,
        "-w --watch": "run 'swarm compose up' after each change",
    },
    "stop": {"-t --timeout": _GRACE_PERIOD},
    "restart": {"-t --timeout": _GRACE_PERIOD},
    "down": {
        "-t --timeout": _GRACE_PERIOD,
        "--rmi": "use 'swarm image rm' afterwards, and 'docker image prune' on the nodes",
    },
    "ps": {"--orphans": "omit it; all deployed services are listed unless you name some"},
    "exec": {
        "-d --detach": "use sh -c 'nohup COMMAND >/dev/null 2>&1 &' as the command",
        "--privileged": f"use --user root; for more, {_IN_FILE}",
    },
    "run": {
        "--build --pull --quiet-build --quiet-pull": _DEPLOY_FIRST,
        "--cap-add --cap-drop -l --label -v --volume": _IN_FILE,
        "-d --detach --name": "use a job, as in 'swarm service create --mode replicated-job'",
        "-p --publish -P --service-ports --use-aliases": (
            "a one-off task gets no traffic, so use 'swarm compose exec'"
        ),
        "-q --quiet": "redirect the output",
        "--remove-orphans": "use 'swarm compose up --remove-orphans'",
    },
}


def instead_of_command(name: str) -> str:
    """Return advice for a command of Compose, or an empty string if Compose has none so named."""
    return _look_up(_COMMANDS, name).format(name=name)


def instead_of_flag(command: str, name: str) -> str:
    """Return advice for a flag of Compose's command, or an empty string if that has none."""
    advice = _look_up(_FLAGS.get(command, {}), name)
    if not advice and name == "--dry-run":
        return "omit it; only 'up' and 'rollback' have a plan to show"
    return advice


def _look_up(table: dict[str, str], name: str) -> str:
    return next((advice for names, advice in table.items() if name in names.split()), "")
