"""Lists the public surface of the Overswarm that this interpreter imports, one item per line.

``docs/reference/compatibility.md`` says what is public. To add a release to the recorded list,
install it in a virtual environment and run::

    VENV/bin/python tests/compat/surface.py --record

Without an option, it prints the recorded items that are missing. This script must work with the
previous release too.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import importlib
import inspect
import json
import os
import pkgutil
import re
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from pathlib import Path

import click

from swarm.features import Feature
from swarmctl.cli.tree import swarm as root
from swarmctl.engineapi.routes import ROUTES

RECORDED = Path(__file__).with_name("surface.txt")
MODULES = (
    "swarm.scheduler",
    "swarm.model",
    "swarm.errors",
    "swarm.api",
    "swarm.client",
    "swarm.identity.certs",
)


def commands() -> Iterator[str]:
    def walk(command: click.Command, name: str) -> Iterator[str]:
        yield f"command {name}"
        for param in command.params:
            words = (
                (*param.opts, *param.secondary_opts)
                if isinstance(param, click.Option)
                else ("ARGUMENT",)
            )
            yield from (f"command {name} {word}" for word in words)
            yield from (
                f"command {name} {max(words, key=len)}={choice}"
                for choice in getattr(param.type, "choices", ())
            )
        if isinstance(command, click.Group):
            context = click.Context(command)
            for child in command.list_commands(context):
                yield from walk(command.get_command(context, child), f"{name} {child}")

    return walk(root, "swarm")


def routes() -> Iterator[str]:
    yield from (f"route {method} {path}" for method, path in ROUTES)


def protos() -> Iterator[str]:
    """Yield methods, fields and the values of enums."""
    from google.protobuf.descriptor_pb2 import FieldDescriptorProto

    def fields(message, path: str) -> Iterator[str]:
        for field in message.fields:
            kind = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
            kind = {"message": "bytes", "enum": "int32"}.get(kind, kind)  # the same on the wire
            yield (
                f"proto {path} {field.number} {field.name} {'repeated ' * field.is_repeated}{kind}"
            )
            for value in field.enum_type.values if field.enum_type else ():
                yield f"proto {field.enum_type.full_name} {value.number} {value.name}"

    for file in sorted(_directory("swarm.api").rglob("*_pb2.py")):
        parts = file.relative_to(_directory("swarm.api")).with_suffix("").parts
        descriptor = importlib.import_module(".".join(("swarm.api", *parts))).DESCRIPTOR
        messages = list(descriptor.message_types_by_name.values())
        for message in messages:
            messages += [
                nested for nested in message.nested_types if not nested.GetOptions().map_entry
            ]
            yield from fields(message, message.full_name)
        for service in descriptor.services_by_name.values():
            yield from (f"proto /{service.full_name}/{method.name}" for method in service.methods)


def metrics() -> Iterator[str]:
    """Yield the metrics that the source creates: many of them appear only during a fault."""
    for tree in _sources("agent"):
        for node in ast.walk(tree):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") in {
                "_gauge",
                "_counter",
            }:
                texts = [getattr(argument, "value", None) for argument in node.args]
                if isinstance(texts[0], str):
                    yield f"metric {texts[0]}"
                    yield from (
                        f"metric {texts[0]} {label}"
                        for label in texts[3:]
                        if isinstance(label, str)
                    )


def labels() -> Iterator[str]:
    for tree in _sources("swarm", "agent", "manager", "swarmctl"):
        for node in ast.walk(tree):
            text = getattr(node, "value", None)
            if isinstance(text, str) and re.fullmatch(
                r"(overswarm(?!\.v1)|com\.docker\.\w+)\.[-a-z0-9_.]+[a-z0-9]|overswarm/aliases",
                text,
            ):
                yield f"label {text}"


def features() -> Iterator[str]:
    """Yield the features that nodes report to managers."""
    yield from (f"feature {name}" for name in Feature)


def modules() -> Iterator[str]:
    for name in _module_names():
        module = importlib.import_module(name)
        yield f"python {name}"
        for attribute in _defined_names(module):
            yield from describe(f"{name}:{attribute}", getattr(module, attribute))


def describe(name: str, value: object) -> Iterator[str]:
    """Yield an object, its parameters and, for a class, its members."""
    yield f"python {name}"
    if inspect.isfunction(value) or (
        inspect.isclass(value)
        and not issubclass(value, Enum)
        and inspect.isfunction(value.__init__)
    ):
        yield from (f"python {name}({parameter})" for parameter in _parameters(value))
    if inspect.isclass(value):
        own = {
            member
            for base in value.__mro__
            if base.__module__.startswith("swarm")
            for member in vars(base)
        }
        fields = (
            {field.name for field in dataclasses.fields(value)}
            if dataclasses.is_dataclass(value)
            else set()
        )
        for member in sorted((own | set(getattr(value, "__members__", ()))) - fields):
            found = inspect.getattr_static(value, member, None)
            if not member.startswith("_") and not inspect.ismemberdescriptor(found):
                yield from describe(
                    f"{name}.{member}", found if inspect.isfunction(found) else None
                )


def _parameters(function) -> Iterator[str]:
    """Yield each way to pass a parameter: ``name``, ``name@POSITION``, ``name=`` if optional."""
    for index, (name, parameter) in enumerate(inspect.signature(function).parameters.items()):
        if name == "self" or parameter.kind not in {
            parameter.POSITIONAL_OR_KEYWORD,
            parameter.KEYWORD_ONLY,
        }:
            continue
        yield name
        if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
            yield f"{name}@{index}"
        if parameter.default is not parameter.empty:
            yield f"{name}="


def _module_names() -> Iterator[str]:
    for name in MODULES:
        yield name
        for child in pkgutil.iter_modules(getattr(importlib.import_module(name), "__path__", ())):
            if not child.ispkg:
                yield f"{name}.{child.name}"


def _defined_names(module) -> list[str]:
    """Return ``__all__``, or the public names that a module defines itself."""
    if hasattr(module, "__all__"):
        return module.__all__
    names = []
    for node in ast.parse(inspect.getsource(module)).body:
        targets = getattr(node, "targets", None) or [getattr(node, "target", node)]
        names += [getattr(target, "id", None) or getattr(target, "name", "_") for target in targets]
    return [name for name in names if not name.startswith("_") and name != "log" and len(name) > 1]


def _directory(package: str) -> Path:
    return Path(importlib.import_module(package).__path__[0])


def _sources(*packages: str) -> Iterator[ast.Module]:
    for package in packages:
        for file in _directory(package).rglob("*.py"):
            if "_pb2" not in file.name:
                yield ast.parse(file.read_text())


def json_output(swarm: Callable[..., str], worker: Callable[..., str]) -> set[str]:
    """Return the keys in the JSON that commands print.

    The arguments run ``swarm`` on a manager and on a worker.
    """
    name = "surface"
    swarm("network", "create", "--attachable", "--label", "KEY=1", name)
    try:
        swarm(
            "service", "create", "--name", name, "--replicas", "0", "--network", name,
            "-p", "18765:80", "-e", "A=1", "-l", "KEY=1", "--constraint", "node.role==worker",
            "--", "sleep", "600",
        )  # fmt: skip
        worker("process", "run", "-d", "--name", name, "--network", name, "--", "sleep", "600")
        outputs = {
            f"{kind} inspect": swarm(kind, "inspect", target)
            for kind, target in (("node", "self"), ("network", name), ("service", name))
        }
        for command in ("node ls", "network ls", "service ls", "info"):
            outputs[command] = swarm(*command.split(), "--format", "json")
        for command in ("process ps", "endpoints", "gossip"):
            outputs[command] = worker(*command.split(), "--format", "json")
    finally:
        worker("process", "rm", "-f", name)
        swarm("service", "rm", name)
    found = set()
    for command, text in outputs.items():
        values = (
            json.loads(text)
            if text.startswith("[")
            else [json.loads(line) for line in text.splitlines()]
        )
        found |= {f"json {command} {path}" for path in _paths(values, "")}
    return found


def _paths(value: object, path: str) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _paths(item, path)
    elif isinstance(value, dict):
        for key, item in value.items():
            name = f"{path}.{'ID' if re.fullmatch('[0-9a-z]{25,}', key) else key}"
            if ".Counters.traffic." not in name:  # these appear with the first packet of their kind
                yield name
            yield from _paths(item, name)


def static() -> set[str]:
    kinds = (commands, routes, protos, metrics, labels, features, modules)
    return {item for kind in kinds for item in kind()}


def _on_lab() -> set[str]:
    import subprocess

    def lab(*words: str) -> str:
        command = [
            str(Path(sys.executable).with_name("swarm")),
            "lab",
            "--name",
            os.environ.get("LAB", "surface"),
            *words,
        ]
        return subprocess.run(
            command, cwd="/", check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    lab("up", "--managers", "1", "--workers", "1")
    try:
        return json_output(
            *(
                lambda *words, host=host: lab("exec", host, "--", "swarm", *words)
                for host in ("m1", "w1")
            )
        )
    finally:
        lab("down")


def missing(recorded: list[str]) -> list[str]:
    """Return the recorded items that are gone, apart from JSON output."""
    found = static()
    names = {
        match.groups() for item in recorded if (match := re.match(r"python ([\w.]+):?(\w*)", item))
    }
    for module, attribute in names:
        with contextlib.suppress(ImportError, AttributeError):  # A module may import the name.
            imported = importlib.import_module(module)
            found.add(f"python {module}")
            found.update(describe(f"{module}:{attribute}", getattr(imported, attribute)))
    return [item for item in recorded if item not in found and not item.startswith("json ")]


if __name__ == "__main__":
    if sys.argv[1:] == ["--record"]:
        items = static() | _on_lab() | set(RECORDED.read_text().splitlines())
        RECORDED.write_text("".join(f"{item}\n" for item in sorted(items)))
    else:
        sys.stdout.write(
            "".join(f"{item}\n" for item in missing(RECORDED.read_text().splitlines()))
        )
