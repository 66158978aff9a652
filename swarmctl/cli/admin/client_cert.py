"""The ``swarm client-cert`` commands, which create, list and revoke client certificates."""

from __future__ import annotations

import os
import stat
from functools import partial
from pathlib import Path
from typing import Final

import click

from swarm.api.overswarm.v1 import local_pb2, scheduler_pb2
from swarm.client import Client
from swarm.errors import HostError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import is_renewable
from swarmctl.cli.parsing.groups import Group, for_each
from swarmctl.cli.parsing.options import (
    DIRECTORY,
    DURATION,
    flag,
    list_options,
    option,
    pass_client,
)
from swarmctl.cli.printing.output import ListOptions, columns, rfc3339, since

_COLUMNS: Final = columns(
    "Name", "ID", "Created", "Expires", "Deploy", "Docker", Docker="DOCKER API"
)


@click.group("client-cert", cls=Group)
def client_cert() -> None:
    """Manage client certificates, for schedulers and other programs.

    A client certificate grants the right to place the tasks of services, and to read nodes,
    services and networks. With --docker, it grants remote access to the Docker API instead.
    """


@client_cert.command()
@click.argument("name")
@option("-o, --out", "Directory for the certificate and its key (default: ./NAME)", type=DIRECTORY)
@option(
    "--expiry",
    "Validity period, from one hour to one year (default: 90 days)",
    type=DURATION,
    default=0,
    show_default=False,
)
@flag("--deploy", "Also allow creating services, and thus running any command on any node")
@option(
    "--docker",
    "Grant access to the Docker API instead (needs api-addr in the daemon's configuration)",
    type=click.Choice(["read-only", "full"]),
)
@flag("--no-renew", "Do not let the client renew the certificate, so that its access expires")
@pass_client
def create(
    client: Client,
    name: str,
    *,
    out: Path | None,
    expiry: int,
    deploy: bool,
    docker: str | None,
    no_renew: bool,
) -> None:
    """Create a client certificate. Its private key stays on this host."""
    directory = out or Path(name)
    if directory.exists() and any(directory.iterdir()):
        raise HostError(f"{directory} exists and is not empty; choose another with --out")
    key, csr = new_key_and_csr()
    request = scheduler_pb2.CreateClientCertificateRequest(
        name=name,
        csr=csr,
        validity_ns=expiry,
        deploy=deploy,
        docker=docker or "",
        no_renew=no_renew,
    )
    answer = client.client_certificates.CreateClientCertificate(request)
    can_renew = not docker and is_renewable(answer.certificate)
    directory.mkdir(mode=stat.S_IRWXU, parents=True, exist_ok=True)
    for file, content, mode in (
        ("key.pem", key, 0o600),
        ("cert.pem", answer.certificate, 0o644),
        ("ca.pem", answer.root, 0o644),
        ("managers", "".join(f"{address}\n" for address in answer.managers).encode(), 0o644),
    ):
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
        with os.fdopen(os.open(directory / file, flags, mode), "wb") as output:
            os.fchmod(output.fileno(), mode)  # the file may have existed
            output.write(content)
    click.echo(str(directory))
    expires = rfc3339(answer.client.expiry.ToNanoseconds())
    if can_renew:
        kind = f"can renew itself until you revoke it; with --no-renew, it would end at {expires}"
    else:
        kind = f"cannot be renewed, and expires at {expires}"
    click.echo(f"This certificate {kind}.", err=True)
    if docker and (shown := client.local.Info(local_pb2.InfoRequest()).api_tlscert):
        click.echo(
            f"Warning: this host's TLS port shows your own certificate, {shown}. To connect to it,"
            f" replace {directory / 'ca.pem'} with the CA that has signed that certificate.",
            err=True,
        )


@client_cert.command()
@list_options(quiet="Only display names")
@pass_client
def ls(client: Client, options: ListOptions) -> None:
    """List client certificates."""
    request = scheduler_pb2.ListClientCertificatesRequest()
    answer = client.client_certificates.ListClientCertificates(request)
    rows = []
    for certificate in sorted(answer.clients, key=lambda certificate: certificate.name):
        rows.append(
            {
                "Name": certificate.name,
                "ID": certificate.cn,
                "Created": f"{since(certificate.issued_at.ToNanoseconds())} ago",
                "Expires": rfc3339(certificate.expiry.ToNanoseconds()),
                "Deploy": "yes" if certificate.deploy else "no",
                "Docker": certificate.docker or "no",
            }
        )
    options.print(rows, _COLUMNS, key="Name")
    for name in sorted(answer.with_replaced_root):
        click.echo(
            f"Warning: {name} belongs to an old root CA, and does not work once the rotation has "
            "finished. Revoke it, and create it again.",
            err=True,
        )


@client_cert.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@pass_client
def revoke(client: Client, names: tuple[str, ...]) -> int:
    """Revoke client certificates and close their connections."""
    return for_each(names, partial(_revoke, client))


def _revoke(client: Client, name: str) -> None:
    request = scheduler_pb2.RevokeClientCertificateRequest(name=name)
    client.client_certificates.RevokeClientCertificate(request)
