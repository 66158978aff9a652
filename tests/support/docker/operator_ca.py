"""A CA like the one that an operator creates for dockerd's TLS port."""

import ssl
import uuid
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from swarm.docker.tls_files import TlsFiles
from swarm.net.tls import load_cert_chain

_PURPOSES = {"client": ExtendedKeyUsageOID.CLIENT_AUTH, "server": ExtendedKeyUsageOID.SERVER_AUTH}


class OperatorCa:
    """A root CA, or an intermediate CA of ``parent``."""

    def __init__(self, parent=None):
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name.from_rfc4514_string(f"CN={uuid.uuid4()}")
        is_ca = x509.BasicConstraints(ca=True, path_length=None)
        self.pem = (parent or self)._sign(self._name, self._key, [is_ca], days=9)
        self._chain = self.pem if parent else b""

    def issue(self, *, purpose="client", days=1):
        """Return a new certificate and its key. A server's is for loopback and a lab's m1."""
        key = ec.generate_private_key(ec.SECP256R1())
        extensions = [x509.ExtendedKeyUsage([_PURPOSES[purpose]])] if purpose else []
        if purpose == "server":
            names = [x509.IPAddress(ip_address(text)) for text in ("127.0.0.1", "::1", "192.0.2.1")]
            extensions.append(x509.SubjectAlternativeName(names))
        name = x509.Name.from_rfc4514_string(f"CN={purpose}")
        key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
        return self._sign(name, key, extensions, days) + self._chain, key_pem

    def renew(self, *extensions, days=9):
        """Return another certificate for the name and key of this root CA."""
        return self._sign(self._name, self._key, extensions, days)

    def write_server_files(self, directory):
        files = TlsFiles(directory / "ca.pem", directory / "cert.pem", directory / "key.pem")
        for path, content in zip(files, (self.pem, *self.issue(purpose="server")), strict=True):
            path.write_bytes(content)
        return files

    def client(self, issued):
        """Return a context that trusts this CA, and presents a result of :meth:`issue`, if any."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=self.pem.decode())
        if issued:
            load_cert_chain(context, *issued)
        return context

    def _sign(self, subject, key, extensions, days):
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(
            issuer_name=self._name, subject_name=subject, public_key=key.public_key()
        ).serial_number(x509.random_serial_number())
        builder = builder.not_valid_before(now - timedelta(days=2))
        builder = builder.not_valid_after(now + timedelta(days=days))
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM)
