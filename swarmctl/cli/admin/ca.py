"""``swarm ca``: shows and rotates the root CA."""

from __future__ import annotations

import dataclasses
import hashlib
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import click

from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.client import Client
from swarm.errors import StaleError, SwarmError
from swarm.identity.certs import issuer_id
from swarm.model import CAConfig, Cluster, Node
from swarm.util.text import pem
from swarmctl.cli.parsing.options import DURATION, flag, option, pass_client
from swarmctl.cli.retry import retry_if_changed

POLL_INTERVAL: Final = 0.2
MANAGER_TIMEOUT: Final = 30.0
"""How long to keep polling the rotation's progress while no manager responds, in seconds."""


@click.command()
@option("--ca-cert", "PEM file with the root CA certificate to use", type=click.File("rb"))
@option("--ca-key", "PEM file with the root CA key to use", type=click.File("rb"))
@option("--cert-expiry", "Validity period for node certificates", type=DURATION)
@flag("-d, --detach", "Exit immediately instead of waiting for the root rotation to converge")
@option("--external-ca", "Not supported", metavar="SPEC", default=None)
@flag("-q, --quiet", "Suppress progress output")
@flag(
    "--rotate", "Rotate the swarm CA; a certificate and key are generated unless you provide them"
)
@pass_client
def ca(client: Client, detach: bool, quiet: bool, rotate: bool, **flags: Any) -> None:
    """Display and rotate the root CA."""
    if not rotate:
        for name, value in flags.items():
            if value is not None:
                raise click.UsageError(
                    f"`--{name.replace('_', '-')}` flag requires the `--rotate` flag to update the"
                    " CA"
                )
        _print_root(client)
        return
    cert = flags["ca_cert"]
    key = flags["ca_key"]
    expiry = flags["cert_expiry"]
    if flags["external_ca"] is not None:
        raise click.UsageError(
            "external certificate authorities are not supported: the managers sign certificates"
        )
    if (cert is None) != (key is None):
        raise click.UsageError("--ca-cert and --ca-key must be given together")
    changes = {} if expiry is None else {"node_cert_expiry": expiry}
    if cert is not None:
        changes |= {
            "signing_ca_cert": pem(cert.read(), cert.name),
            "signing_ca_key": pem(key.read(), key.name),
        }
    _rotate(client, changes)
    if not detach and _wait_for_rotation(client, quiet=quiet) and not quiet:
        _print_root(client)


def _print_root(client: Client) -> None:
    click.echo(client.cluster().root_ca.ca_cert.decode().strip())


@retry_if_changed
def _rotate(client: Client, changes: dict[str, Any]) -> None:
    cluster = client.cluster()
    config: CAConfig = cluster.spec.ca_config
    if "signing_ca_cert" not in changes:
        changes["force_rotate"] = config.force_rotate + 1
    config = dataclasses.replace(config, **changes)
    try:
        client.update_cluster(cluster, dataclasses.replace(cluster.spec, ca_config=config))
    except SwarmError as error:
        # SwarmKit's protocol reports a version conflict with the status UNKNOWN.
        if error.status == "UNKNOWN" and client.cluster().meta.version != cluster.meta.version:
            raise StaleError(str(error)) from error
        raise
    issued = client.client_certificates.ListClientCertificates(
        scheduler_pb2.ListClientCertificatesRequest()
    ).clients
    if issued:
        names = ", ".join(sorted(certificate.name for certificate in issued))
        click.echo(
            f"These client certificates will stop working and must be created again: {names}",
            err=True,
        )


def rotation_progress(cluster: Cluster, nodes: Sequence[Node]) -> tuple[tuple[str, ...], bool]:
    """Return lines that describe the progress of a root rotation, and whether it is done."""
    rotation = cluster.root_ca.root_rotation
    root = cluster.root_ca.ca_cert if rotation is None else rotation.ca_cert
    infos = [
        node.description.tls_info
        for node in nodes
        if node.description and node.description.tls_info
    ]
    issuers = [(info.cert_issuer_subject, info.cert_issuer_public_key) for info in infos]
    certificates = issuers.count(issuer_id(root))
    roots = 0
    if rotation is None and certificates == len(nodes):  # the new root is distributed last
        roots = sum(info.trust_root == root for info in infos)
    lines = (
        f"desired root digest: sha256:{hashlib.sha256(root).hexdigest()}",
        f"  rotated TLS certificates:  {certificates}/{len(nodes)} nodes",
        f"  rotated CA certificates:   {roots}/{len(nodes)} nodes",
    )
    return lines, rotation is None and roots == len(nodes)


def _wait_for_rotation(client: Client, *, quiet: bool) -> bool:
    """Print the progress until the rotation is done; return False if the user interrupts."""
    printed: tuple[str, ...] = ()
    deadline = time.monotonic() + MANAGER_TIMEOUT
    try:
        while True:
            try:
                lines, done = rotation_progress(client.cluster(), client.nodes())
            except SwarmError as error:  # the leader may change
                if not error.retryable or time.monotonic() > deadline:
                    raise
            else:
                deadline = time.monotonic() + MANAGER_TIMEOUT
                if not quiet:
                    _print_progress(printed, lines)
                    printed = lines
                if done:
                    return True
            time.sleep(POLL_INTERVAL)
    except KeyboardInterrupt:
        if not quiet:
            click.echo("Operation continuing in background.")
            click.echo(
                "Use `swarm node ls --format '{{.Hostname}} {{.TLSStatus}}'` to check progress."
            )
        return False


def _print_progress(old: tuple[str, ...], new: tuple[str, ...]) -> None:
    """Overwrite the old lines on a terminal; otherwise print the lines that have changed."""
    if new == old:
        return
    if sys.stdout.isatty():
        cursor_up = f"\x1b[{len(old)}A" if old else ""
        click.echo(cursor_up, nl=False)
        for line in new:
            click.echo(f"\x1b[2K{line}")
        return
    for line in new:
        if line not in old:
            click.echo(line)
